"""Generates random durable functions, renders their source, and shrinks them.

A program is a tuple of statements, and each kind of statement has a source template. In a template,
`$n` is the statement's unique label, `$x` is a string that identifies the iteration of the loops
around it, and `$body` and `$other` are nested blocks. Programs collect what they see in `out`.

The templates leave out what docs/functions.md lists as the limits of a replay, except for the
mistakes at which a run stops with advice.
"""

import itertools
import random
import re
import textwrap
from collections.abc import Iterator
from string import Template
from typing import NamedTuple

from tests.faults.oracle.world import ERRORS


class Statement(NamedTuple):
    kind: str
    label: int
    error: str = "plain"  # the key in `ERRORS` of what it raises or catches
    blocks: tuple[Program, ...] = ()


Program = tuple[Statement, ...]

STEPS = {
    "act": "out.append(step(act, $n, $x))",
    "keywords": "out.append(step(act, item=$x, label=$n))",
    "partial": "out.append(step(functools.partial(act, $n), $x))",
    "async": "out.append(step(act_async, $n, $x))",
    "nested_steps": "out.append(step(act_nested, $n, $x))",
    "same_call": "out.append(step(ping))",
    "timestamp": "out.append(step(act, $n, $x, random.random()))",
    "date": "out.append(step(ping, clock() // 86400))",
    "client": "out.append(step(act, $n, $x, object()))",
    "show": "step(show, $n, [out[-1:], order])",
    "set_argument": "step(show, $n, {'u', 'v', 'w', $x})",
    "closure_step": "def work$n():\n    return act($n, $x)\nout.append(step(work$n))",
    "comprehension": "out.append([step(act, $n, $x + each) for each in 'ab'])",
    "sort_key": "out.append(sorted('ba', key=lambda each: step(act, $n, $x + each)))",
    "changed_result": "got$n = step(fetch, $n, $x)\ngot$n.pop()\nstep(show, $n, got$n)",
    "modify_dict": "step(modify, $n, $x, order)\nout.append(repr(order))",
    "modify_alias": "step(modify, $n, $x, order['lines'][0])\nout.append(repr(order))",
    "modify_inner": "inner$n = order['lines'][0]\nstep(modify, $n, $x, order)\n"
    "out.append(len(inner$n))",
    "modify_keyword": "step(modify, $n, $x, target=out)",
    "modify_set": "seen$n = {'z'}\nstep(modify, $n, $x, seen$n)\nout.append(sorted(seen$n))",
    "modify_dataclass": "cart$n = Cart()\nstep(modify, $n, $x, cart$n)\nout.append(repr(cart$n))",
    "modify_and_fail": "try:\n    $once(modify, $n, $x, order, then_fail=True)\n"
    "except CleanupError:\n    out.append(repr(order))",
    "unrecordable": "try:\n    step(unrecordable, $n, $x)\n"
    "except Exception:\n    step(act, $n, $x)",
    "flaky": "out.append($step(fail, $n, $x, '$error', 1 + $n % 2))",
    "broken": "out.append($step(fail, $n, $x, '$error', 99))",
    "using": "out.append(step.using(tries=2 + $n % 3, pause=1)(fail, $n, $x, '$error', 2))",
    "using_final": "out.append(step.using(tries=3, final=$caught)(fail, $n, $x, '$error', 1))",
    "using_predicate": "out.append(step.using(tries=4, final=lambda error: $n % 2)"
    "(fail, $n, $x, '$error', 3))",
    "raise": "if not step(decide, $n, $x):\n    raise ERRORS['$error'].make()",
    "return": "if not step(decide, $n, $x):\n    return out",
    "changed": "if changed('edit $n'):\n    step(added, $n, $x)",
}
WAITS = {
    "sleep": "sleep(86400)",
    "sleep_until": "until$n = step(deadline, $n, $x)\nsleep(until$n - clock())",
    "answer": "out.append(wait_for('go'))",
    "early_answer": "out.append(wait_for('early', timeout=60))",
    "timeout": "out.append(wait_for('never', timeout=60))",
    "late_answer": "out.append(wait_for(f'late $n {$x}', timeout=60))",
    "endless_reread": "while wait_for(f'review $n {$x}') != 'yes':\n    step(act, $n, $x)",
    "bounded_reread": "count$n = 0\nwhile True:\n    out.append(wait_for('go'))\n"
    "    count$n += 1\n    if count$n == 3:\n        break\n    step(ping)",
    "polling_reread": "while wait_for('go'):\n    if step(ping) % 3 == 0:\n        break",
    "receive": "out.append(receive('inbox'))",
    "receive_timeout": "out.append(receive('slow', timeout=60))",
    "receive_loop": "while (message$n := receive('inbox')) % 3:\n    step(show, $n, message$n)",
    "cancel": "wait_for('cancel')",
    "child": "out.append(child.start($n, $x, False).result())",
    "children": "runs$n = [child.start($n, $x + each, False) for each in 'ab']\n"
    "out.append([run.result() for run in reversed(runs$n)])",
    "failing_child": "try:\n    child.start($n, $x, True).result()\n"
    "except RunFailedError as error:\n    out.append(repr(error.__cause__))",
    "direct_call": "out.append(child($n, $x, False))",
}
TYPED = {
    "typed_result": "out.append(repr(step(make_invoice, $n, $x)))",
    "typed_async": "out.append(repr(step(functools.partial(make_payments, $n), $x)))",
    "typed_flaky": "out.append(repr(step.using(tries=2, pause=1)(make_invoice, $n, $x, 1)))",
    "typed_or_none": "out.append(repr([step(find_line, $n, $x + each) for each in 'ab']))",
    "typed_modify": "invoice$n = step(make_invoice, $n, $x)\nstep(modify, $n, $x, invoice$n)\n"
    "sleep(60)\nstep(show, $n, invoice$n)",
    "typed_modify_model": "paid$n = step(make_payments, $n, $x)[$x]\n"
    "step(modify, $n, $x, paid$n)\nstep(show, $n, paid$n.model_dump(exclude_unset=True))",
    "typed_set": "for each$n in <<[line.sku for line in step(make_lines, $n, $x)]>>:\n"
    "    step(visit, $n, $x + each$n)",
    "typed_child": "out.append(repr(bill.start($n, $x, step(make_invoice, $n, $x)).result()))",
    "typed_subclass": "out.append(repr(step(make_subclass, $n, $x)))",
}
# The effects of `queued` count the earlier effects of their key, so any other order shows.
KEYED = {
    "keyed_children": "runs$n = [queued.using(key=$n, priority=at).start($n, $x + each)"
    " for at, each in enumerate('abc')]\nout.append([run.result() for run in reversed(runs$n)])",
    "keyed_many": "runs$n = queued.start_many([(-$n, $x), ($n, $x), ($n, $x + 'b')],"
    " keys=[-$n, $n, $n])\nout.append([run.result() for run in runs$n])",
    "keyed_failure": "runs$n = [queued.using(key=$n).start($n, $x, each) for each in (99, 1)]\n"
    "out.append(runs$n[1].result())",
    "debounced_children": "runs$n = [queued.using(key=$n, delay=5, replace=True)"
    ".start($n, $x + each) for each in 'abc']\nout.append([run.result() for run in runs$n])",
}
# `<<...>>` marks a set. Plain Python iterates it in the order that the durable run has chosen.
_LOOP_HEADS = {
    "for_list": "for each$n in step(fetch, $n, $x):",
    "for_dict": "for each$n in step(fetch, $n, $x, dict.fromkeys):",
    "for_set": "for each$n in <<step(fetch, $n, $x, set)>>:",
    "for_listed_set": "for each$n in list(<<step(fetch, $n, $x, set)>>):",
    "for_nested_set": "for each$n in <<step(fetch, $n, $x, nested_set)['groups'][0]>>:",
    "for_difference": "for _, each$n in enumerate(<<step(fetch, $n, $x, set) - {'a'}>>):",
    "for_union": "for each$n in <<{'y', 'z'} | step(fetch, $n, $x, set)>>:",
    "for_argument_set": "for each$n in <<tags>>:",
    "for_sorted_set": "for each$n in sorted(set(step(fetch, $n, $x))):",
    "for_own_set": "for each$n in <<set(step(fetch, $n, $x))>>:",
    "for_own_variable": "own$n = {c for c in step(fetch, $n, $x)}\nfor each$n in <<own$n>>:",
    "for_generator": "def produce$n():\n    for c in 'ab':\n        yield step(act, $n, $x + c)\n"
    "for each$n in produce$n():",
}
LOOPS = {
    kind: head + "\n    x$n = $x + each$n\n    out.append([x$n, step(visit, $n, x$n)])\n    $body"
    for kind, head in _LOOP_HEADS.items()
}
# A replay may go through the function's own set in another order, if each call gets its own record.
for _kind in "for_own_set", "for_own_variable":
    LOOPS[_kind] = f"at$n = len(out)\n{LOOPS[_kind]}\nout[at$n:] = sorted(out[at$n:], key=repr)"
_CLASS = (
    "class Manager$n:\n    def __enter__(self):\n        step(act, $n, $x)\n"
    "    def __exit__(self, kind, error, traceback):\n        step(show, $n, kind is None)\n"
)
_GENERATOR = "@contextlib.contextmanager\ndef manager$n():\n    try:\n        yield\n"
BLOCKS = {
    "if": "if step(decide, $n, $x):\n    $body\nelse:\n    $other",
    "closure": "def helper$n():\n    $body\nhelper$n()",
    "generator": "def produce$n():\n    yield 1\n    $body\n    yield 2\n"
    "for _ in produce$n():\n    step(ping)",
    "finally": "try:\n    $body\nfinally:\n    step(act, $n, $x)",
    "finally_twice": "try:\n    $body\nfinally:\n    step(act, $n, $x)\n    step(ping)",
    "finally_flaky": "try:\n    $body\nfinally:\n    step(fail, $n, $x, 'cleanup', $cleanup_fails)",
    "with_class": _CLASS + "with Manager$n():\n    $body",
    "with_generator": _GENERATOR + "    finally:\n        step(act, $n, $x)\n"
    "with manager$n():\n    $body",
    "exit_stack": "with contextlib.ExitStack() as stack$n:\n"
    "    stack$n.callback(step, act, $n, $x)\n    $body",
    "exit_stack_flaky": "with contextlib.ExitStack() as stack$n:\n"
    "    stack$n.callback(step, act, $n, $x)\n"
    "    stack$n.callback(step, fail, $n, $x, 'cleanup', $cleanup_fails)\n    $body",
    "reraise": "try:\n    $body\nexcept Exception:\n    raise",
}
_EXCEPT = "try:\n    $body\nexcept $caught as error:\n"
# An error that reaches one of these is handled, so its step is not retried. "wrap" is the
# exception: it only replaces the error.
HANDLERS = {
    "except": _EXCEPT + "    out.append($read)\n    $other",
    "except_else": _EXCEPT + "    out.append($read)\nelse:\n    $other",
    "except_raise": _EXCEPT + "    step(show, $n, $read)\n    $other\n    raise",
    "except_return": _EXCEPT + "    return [*out, $read]",
    "except_wait": _EXCEPT + "    sleep(60)\n    out.append($read)",
    "except_finally": _EXCEPT + "    out.append($read)\nfinally:\n    step(act, $n, $x)",
    "kept_error": "kept$n = []\n" + _EXCEPT + "    kept$n.append(error)\n"
    "step(act, $n, $x)\nout.append([$read for error in kept$n])",
    "retry_loop": "for try$n in 'ab':\n    x$n = $x + try$n\n    try:\n        $body\n"
    "        break\n    except $caught:\n        sleep(1)",
    "suppress": "with contextlib.suppress($caught):\n    $body",
    "with_rollback": _GENERATOR + "    except $caught:\n        step(act, $n, $x)\n        raise\n"
    "with manager$n():\n    $body",
    "with_swallowing_class": _CLASS + "        return isinstance(error, $caught)\n"
    "with Manager$n():\n    $body",
    "with_swallowing_generator": _GENERATOR + "    except $caught:\n        step(act, $n, $x)\n"
    "with manager$n():\n    $body",
    "except_all": "try:\n    $body\nexcept Exception as error:\n"
    "    out.append(isinstance(error, OSError))\n    $other",
    "rollback": "try:\n    $body\nexcept BaseException:\n    step(act, $n, $x)\n    raise",
    "wrap": _EXCEPT + "    raise WrappedError('wrapped') from error",
}
TEMPLATES = STEPS | WAITS | LOOPS | BLOCKS | HANDLERS | TYPED | KEYED

# An `__exit__` that may return True sees every error, so its step handles every error.
_CATCH_ALL = {"except_all", "rollback", "with_swallowing_class"}
_RAISING = ("flaky", "broken", "using", "using_final", "using_predicate", "raise")
# These features allow a run to stop with any advice.
_MAY_STOP = {"unrecordable", "endless_reread", "for_own_set", "for_own_variable"}
_MAY_STOP |= {"error:object", "error:long_text", "typed_subclass"}
# These pass a step a value that was read outside a step, so a run may wait at that step only.
_MAY_WAIT_AT = {"timestamp": "act", "date": "ping"}

_MAX_DEPTH = 3
_MAX_LOOP_DEPTH = 1  # nested loops would multiply the number of steps, and replays are quadratic
_HEADER = "import contextlib, functools, random\n\ndef main(order, tags):\n    out = []\n"


def generate(seed: int) -> Program:
    """Return the program for a seed. It draws from a few kinds only, so that they meet often."""
    chance, labels = random.Random(seed), itertools.count(1)
    known = [kind for kind in TEMPLATES if kind not in TYPED | KEYED]
    kinds = ["act", "flaky", "sleep", *chance.sample(known, 5)]
    if seed % 2 == 0:  # these would rarely meet if they were drawn like the rest
        kinds += [*chance.sample(list(TYPED), 2), chance.choice(list(KEYED))]
    kinds += [chance.choice(list(HANDLERS)), chance.choice(list(BLOCKS))]
    errors = chance.sample(list(ERRORS), 2) + chance.choice([[], ["wrapped"]])
    raising = ["flaky", "broken", *(kind for kind in kinds if kind in _RAISING)]

    def block(depth: int, loops: int) -> Program:
        count = chance.randint(2, 4) if depth == 0 else chance.randint(1, 2)
        return tuple(statement(depth, loops) for _ in range(count))

    def statement(depth: int, loops: int) -> Statement:
        kind, error = chance.choice(kinds), chance.choice(errors)
        count = len(re.findall(r"\$body|\$other", TEMPLATES[kind]))
        if (count and depth >= _MAX_DEPTH) or (kind in LOOPS and loops >= _MAX_LOOP_DEPTH):
            kind, count = "act", 0
        # An error could end the loop in a handler or context manager, so there it only warns.
        kind = "bounded_reread" if kind == "endless_reread" and depth else kind
        label = next(labels)
        blocks = [block(depth + 1, loops + (kind in LOOPS)) for _ in range(count)]
        if kind in HANDLERS:
            failure = Statement(chance.choice(raising), next(labels), error)
            blocks[0] = _insert(chance, blocks[0], failure)
        return Statement(kind, label, error, tuple(blocks))

    return block(0, 0)


def _insert(chance: random.Random, block: Program, new: Statement) -> Program:
    """Insert a statement at a random place of a block, or of a block nested in it."""
    at = chance.randint(0, len(block))
    if at < len(block) and (inner := block[at]).blocks and chance.random() < 0.7:
        blocks = (_insert(chance, inner.blocks[0], new), *inner.blocks[1:])
        return (*block[:at], inner._replace(blocks=blocks), *block[at + 1 :])
    return (*block[:at], new, *block[at:])


def render(program: Program, *, is_plain: bool = False, is_edited: bool = True) -> str:
    """Return a program's source.

    With `is_plain`, return the variant for `plain.py`, in which a step whose error will be handled
    is called `once`. Without `is_edited`, return the code before its `changed` blocks were added.
    """

    def block(statements: Program, item: str, handlers: Program) -> str:
        kept = [each for each in statements if is_edited or each.kind != "changed"]
        return "\n".join(statement(each, item, handlers) for each in kept) or "pass"

    def statement(this: Statement, item: str, handlers: Program) -> str:
        once, template = "once" if is_plain else "step", TEMPLATES[this.kind]
        ordered = r"in_order($n, $x, \1)" if is_plain else r"\1"
        text = Template(re.sub("<<(.*)>>", ordered, template)).safe_substitute(
            n=this.label,
            x=item,
            error=this.error,
            caught=ERRORS[this.error].caught_as,
            read=ERRORS[this.error].read,
            once=once,
            step=once if _is_handled(this.error, handlers) else "step",
            # If a cleanup's error were handled, it would be unclear whether the error that it has
            # replaced counts as handled.
            cleanup_fails=int(not _is_handled("cleanup", handlers)),
        )
        inner_item = f"x{this.label}" if "x$n =" in template else item
        inner_handlers = (this, *handlers) if this.kind in HANDLERS else handlers
        places = ("body", inner_item, inner_handlers), ("other", item, handlers)
        for statements, (name, *context) in zip(this.blocks, places, strict=False):
            [indent] = re.findall(rf"( *)\${name}", text)
            lines = textwrap.indent(block(statements, *context), indent)
            text = text.replace(f"{indent}${name}", lines)
        return text

    return _HEADER + textwrap.indent(block(program, '""', ()) + "\nreturn out\n", "    ")


def _is_handled(error: str, handlers: Program) -> bool:
    """Return True if one of the handlers, which are listed from the inside out, handles `error`."""
    for handler in handlers:
        if handler.kind in _CATCH_ALL or handler.error == error:
            if handler.kind != "wrap":
                return True
            error = "wrapped"
    return False


def features(program: Program) -> set[str]:
    """Return the kinds of a program's statements, and of the errors that they raise."""
    found = set()
    for each in program:
        found.add(each.kind)
        if each.kind in _RAISING and each.error != "plain":
            found.add(f"error:{each.error}")
        found.update(*map(features, each.blocks))
    return found


def is_stop_allowed(program: Program, advice: str) -> bool:
    """Return True if a program has a reason to stop with `advice`. Any other stop is needless."""
    found = features(program)
    return bool(found & _MAY_STOP) or any(
        f" {_MAY_WAIT_AT[kind]}' was recorded with another value for `ignored`" in advice
        for kind in found & _MAY_WAIT_AT.keys()
    )


def simplifications(program: Program) -> Iterator[Program]:
    """Yield the programs that are one step simpler, the biggest steps first."""
    yield from _simpler_blocks(program)
    for feature in sorted(features(program)):
        if feature.startswith("error:"):
            yield _with_plain_error(program, feature.removeprefix("error:"))


def _simpler_blocks(block: Program) -> Iterator[Program]:
    for at in range(len(block)):
        yield block[:at] + block[at + 1 :]
    for at, this in enumerate(block):
        options = list(this.blocks)
        if not this.blocks and this.kind not in ("act", "sleep"):
            options += [(Statement(kind, this.label),) for kind in ("act", "sleep")]
        if this.kind in HANDLERS and this.kind != "except":
            options.append((this._replace(kind="except", blocks=(this.blocks[0], ())),))
        for index, inner in enumerate(this.blocks):
            options += [
                (this._replace(blocks=(*this.blocks[:index], each, *this.blocks[index + 1 :])),)
                for each in _simpler_blocks(inner)
            ]
        yield from (block[:at] + option + block[at + 1 :] for option in options)


def _with_plain_error(program: Program, error: str) -> Program:
    return tuple(
        each._replace(
            error="plain" if each.error == error else each.error,
            blocks=tuple(_with_plain_error(inner, error) for inner in each.blocks),
        )
        for each in program
    )
