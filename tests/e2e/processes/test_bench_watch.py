"""Run a tiny `make bench-watch` without etcd."""

import re
import sys

import pytest

from tests.test_benchmarks import bench


@pytest.mark.timeout(120)
@pytest.mark.skipif(sys.platform != "linux", reason="the benchmark reads /proc")
def test_it_reports_each_target_for_this_library_and_the_control(tmp_path):
    sizes = ["--rounds=1", "--seconds=0.05", "--watchers=6", "--churn=50"]

    done = bench("watch", "--peers", tmp_path, *sizes)

    assert done.returncode == 0, done.stdout + done.stderr
    assert "etcd is skipped" in done.stdout
    assert len(re.findall(r"at (?:most|least) [\d.]+\) +[\d.,]+ +[\d.,]+\n", done.stdout)) == 7
    assert re.search(r"50 watches: client .* threads; node .* threads", done.stdout)
