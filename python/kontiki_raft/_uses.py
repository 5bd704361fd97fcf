"""Finds out from the bytecode whether the caller of a function can wait for its result.

`lock.acquire()` must block like the method of `threading.Lock`, but not before `.wait(timeout)`.
The destructor of its result could block, but would come too late, and could raise no exception.
"""

import dis
import enum
import inspect
import sys
from types import CodeType, FrameType


class Use(enum.IntEnum):
    """Of several uses, the highest one counts."""

    NONE = 0
    # A test, a `with` block, or an attribute that a `Pending` lacks.
    AS_VALUE = 1
    MAY_WAIT = 2


_DISCARDS = ("POP_TOP", "PRINT_EXPR")
_TESTS = ("POP_JUMP", "TO_BOOL", "UNARY_NOT", "SETUP_WITH", "BEFORE_WITH", "LOAD_SPECIAL")
_JUMPS = ("JUMP_FORWARD", "JUMP_ABSOLUTE", "JUMP_BACKWARD_NO_INTERRUPT")
_FILLERS = ("EXTENDED_ARG", "NOP")
# Their results do not go to the frame that has resumed them.
_RESUMABLE = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR

# By the code and the position of a call. `None`: the frame returns the result.
_uses: dict[tuple[bytes, tuple[str, ...], int], Use | None] = {}


def use_of_result(frame: FrameType | None) -> Use:
    """Returns what happens to the result of the call that is in progress in this frame."""
    while frame is not None:
        # As in `asyncio.to_thread(lock.acquire)`, which is meant to block.
        if frame.f_globals.get("__name__") == "concurrent.futures.thread":
            return Use.NONE
        code = frame.f_code
        key = (code.co_code, code.co_names, frame.f_lasti)
        if key not in _uses:
            _uses[key] = _Bytecode(code).use_of_call(frame.f_lasti)
        if (use := _uses[key]) is not None:
            return use
        frame = None if code.co_flags & _RESUMABLE else frame.f_back
    return Use.MAY_WAIT


class _Bytecode:
    def __init__(self, code: CodeType) -> None:
        self._code = code
        self._all = [it for it in dis.get_instructions(code) if it.opname not in _FILLERS]

    def use_of_call(self, position: int) -> Use | None:
        receiver = self._after(position)
        return None if receiver.opname == "RETURN_VALUE" else self._use_by(receiver, True)

    def _after(self, position: int) -> dis.Instruction:
        found = next((it for it in self._all if it.offset > position), self._all[-1])
        return self._after(found.argval - 1) if found.opname in _JUMPS else found

    def _use_by(self, receiver: dis.Instruction, follows_variables: bool) -> Use:
        name, value = receiver.opname, receiver.argval
        if name in _DISCARDS or receiver.argrepr == "INTRINSIC_PRINT":
            return Use.NONE
        if name.startswith(_TESTS):
            return Use.AS_VALUE
        if name in ("LOAD_ATTR", "LOAD_METHOD"):
            return Use.MAY_WAIT if value == "wait" or value.startswith("_") else Use.AS_VALUE
        following = self._after(receiver.offset)
        if name == "LOAD_CONST" and following.opname == "IS_OP":
            return Use.AS_VALUE
        if name == "DUP_TOP" or (name, value) == ("COPY", 1):
            if following.opname == "LOAD_SPECIAL":
                return Use.AS_VALUE
            if following.opname in ("STORE_FAST", "STORE_NAME"):  # the operator :=
                second = self._use_by(self._after(following.offset), False)
                return max(self._use_by(following, follows_variables), second)
        if follows_variables and name in ("STORE_FAST", "STORE_NAME"):
            return self._use_of_variable(value, is_global=name == "STORE_NAME")
        return Use.MAY_WAIT

    def _use_of_variable(self, name: str, is_global: bool) -> Use:
        if is_global and (hasattr(sys, "ps1") or _is_named_inside(self._code, name)):
            return Use.MAY_WAIT
        uses = [Use.NONE]
        for it in self._all:
            # Newer interpreters load two variables with one instruction.
            names = it.argval if isinstance(it.argval, tuple) else (it.argval,)
            is_variable = "FAST" in it.opname or it.opname.endswith("_NAME")
            if is_variable and name in names and it.opname not in ("STORE_FAST", "STORE_NAME"):
                is_on_top = "LOAD" in it.opname and names.index(name) == len(names) - 1
                receiver = self._after(it.offset)
                uses.append(self._use_by(receiver, False) if is_on_top else Use.MAY_WAIT)
        return max(uses)


def _is_named_inside(code: CodeType, name: str) -> bool:
    """Returns whether a function or a class in this code may use a global variable."""
    inner = [it for it in code.co_consts if isinstance(it, CodeType)]
    return any(name in it.co_names or _is_named_inside(it, name) for it in inner)
