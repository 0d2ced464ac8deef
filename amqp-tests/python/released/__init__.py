"""Lets a released program write every kind of state, and checks that the program under test finds all of it.

- `releases`: the released commits and their programs
- `states`: how each kind of state is written and checked
- `writer`, `checker`: the order of these steps, with the starts and stops of the nodes between them
- `record`: what the writer tells the checker
- `nodes`, `clock`, `client`, `messages`: their tools
- `killer`: kills a node at a chosen step of its conversion
- `archives`: saves data directories and unpacks them; `__main__` is the command that saves those of a release
"""

import pytest

# pytest shows the values in a failed assertion only for modules that it knows.
pytest.register_assert_rewrite(*(f"released.{name}" for name in ("checker", "client", "messages", "nodes", "states", "writer")))
