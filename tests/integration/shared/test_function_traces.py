"""One OpenTelemetry trace from the caller of `start` through a run's steps and children."""

import asyncio
from dataclasses import dataclass

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from raft.contrib import otel
from raft.folder import open_node
from raft.shared import Shared, SharedMachine, sleep, step
from raft.shared.durable import tracing
from raft.transport import InmemTransport
from tests.integration.shared.replay_driver import Driver


@dataclass
class Order:
    number: int


class Traces:
    def __init__(self):
        self.provider, self._exporter = (
            TracerProvider(shutdown_on_exit=False),
            InMemorySpanExporter(),
        )
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.span = self.provider.get_tracer("shop").start_as_current_span

    def spans(self):
        return self._exporter.get_finished_spans()

    def paths(self):
        """Return each span's name after those of its ancestors, in the order of their ends."""
        by_id = {span.context.span_id: span for span in self.spans()}

        def path(span):
            return f"{path(by_id[span.parent.span_id])} > {span.name}" if span.parent else span.name

        return [path(span) for span in self.spans()]


@pytest.fixture
def traces(monkeypatch):
    traces = Traces()
    monkeypatch.setattr(otel, "_tracer", traces.provider.get_tracer("raft"))
    otel.trace_functions()
    yield traces
    tracing.tracers.clear()


def test_a_trace_has_a_span_for_each_attempt_and_try_but_none_for_a_replayed_step(traces):
    driver = Driver()
    act, fail = driver.steps()

    async def query():
        with traces.span("SELECT"):
            pass

    def sell(order):
        step(query)
        step(fail, "card", 1)
        sleep(1)
        return step(act, order)

    with traces.span("view"):
        driver.start(sell, 17)
    info = driver.finish()

    assert (info.args, info.result) == ([17], 17)
    assert [each.removeprefix("view > run f") for each in traces.paths()] == [
        *("view", " > step query > SELECT", " > step query", " > step fail", ""),
        *(" > step fail", "", " > step act", ""),
    ]
    seen = [
        (each.attributes["raft.try"], each.attributes.get("raft.run.state"), each.status.is_ok)
        for each in traces.spans()[3:]
    ]
    assert seen == [
        *((1, None, False), (1, "waiting", False), (2, None, True), (2, "waiting", True)),
        *((1, None, True), (1, "done", True)),
    ]


def test_children_lists_and_awaited_starts_of_typed_values_join_the_trace(traces, tmp_path):
    members, transport = {"n1": "n1:0"}, InmemTransport("n1:0")
    with open_node(tmp_path, SharedMachine(), "n1", members, transport=transport) as node:
        shared = Shared(node, timeout=60)

        @shared.durable
        def ship(order: Order) -> Order:
            return Order(order.number + 1)

        @shared.durable
        def sell(order: Order) -> list[Order]:
            return [run.result() for run in (ship.start(order), *ship.start_many([(order,)]))]

        async def view():
            with traces.span("view"):
                one = await sell.aio.using(key=1).start(Order(1))
                many = await sell.aio.start_many([(Order(2),)])
            return [await run.result(60) for run in (one, *many)]

        with shared.work(threads=2):
            assert asyncio.run(view()) == [[Order(2)] * 2, [Order(3)] * 2]
        shared.close()

    assert traces.paths().count("view > run sell > run ship") == 4
    assert len({span.context.trace_id for span in traces.spans()}) == 1


def test_a_run_that_is_started_outside_a_span_still_has_one_trace(traces):
    Driver().execute(lambda: sleep(1))

    assert traces.paths() == ["start f", "start f > run f", "start f > run f"]


def test_the_run_of_an_unsampled_trace_is_not_sampled(traces):
    driver = Driver()
    with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(7, 8, False))):
        driver.start(lambda: step(print))

    assert (driver.finish().state, traces.paths()) == ("done", [])


def test_the_same_id_from_another_trace_returns_the_same_run(traces):
    driver = Driver()
    driver.deploy(print)
    numbers = set()
    for name in "click", "second click":
        with traces.span(name):
            numbers.add(driver._function.using(id="a").start(1).number)
            numbers.add(driver._function.start_many([(1,)], ids=["a"])[0].number)

    assert len(numbers) == 1


def test_numbers_as_keys_do_not_lose_the_trace(traces):
    driver = Driver()
    with traces.span("view"):
        driver.start(lambda a: a, [{1: 2}, {3}], is_wrapped=False)

    assert (driver.finish().result, traces.paths()[-1]) == ([{1: 2}, {3}], "view > run f")


def test_a_stored_run_whose_context_follows_its_arguments_keeps_its_trace(traces, monkeypatch):
    monkeypatch.setattr(
        "raft.shared.durable.functions.with_trace_context",
        lambda data, context: data + b"\xffraft trace " + context,  # as 0.9.0 has stored it
    )
    driver = Driver()
    with traces.span("view"):
        driver.start(lambda a: a, "tea", is_wrapped=False)

    assert (driver.finish().result, traces.paths()[-1]) == ("tea", "view > run f")


@pytest.mark.parametrize("method", ["on_start", "on_end"])
def test_a_broken_tracer_does_not_affect_a_run(traces, method):
    driver = Driver()
    _, fail = driver.steps()
    traces.provider.add_span_processor(type("Broken", (SpanProcessor,), {method: None})())

    info = driver.execute(lambda: step(fail, "card", 1))

    assert (info.result, driver.acts) == ("card", ["card", "card"])
