"""A state machine written as a dataclass, which the library saves. See docs/dataclasses.md.

The rule of this package: a restored machine behaves exactly like the saved one, or the user is told
early. So the list of types is closed, and whatever cannot be restored exactly is refused.

Read `machine.py` first. It implements the FSM interface, as a hand-written machine does.
`methods.py` turns calls into commands, and `writer.py` and `reader.py` convert values. `schema.py`
checks the classes, `values.py` lists the built-in types, and `search.py` finds unstorable values.
`conversion.py` runs migrations, and `shapes.py` compares values with their annotations.
`admission.py` holds back calls during a deployment, and `other_release.py` decides which.
"""

from raft.state.machine import StateMachine, command, migration, query

__all__ = ["StateMachine", "command", "migration", "query"]
