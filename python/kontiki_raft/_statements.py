"""Finds out whether the caller of a function discards its result.

`lock.acquire()` must block as a statement, like the method of `threading.Lock`, but not before
`.wait(timeout)`. The destructor of its result could block, but could not raise an exception.
"""

import dis
import inspect
from types import CodeType, FrameType

_DISCARDS = ("POP_TOP", "PRINT_EXPR", "INTRINSIC_PRINT")
_JUMPS = ("JUMP_FORWARD", "JUMP_ABSOLUTE", "JUMP_BACKWARD_NO_INTERRUPT")
# Their results do not go to the frame that has resumed them.
_RESUMABLE = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR

# The instruction that receives the result, by the bytecode and the position of a call.
_receivers: dict[tuple[bytes, int], str] = {}


def discards_result(frame: FrameType | None) -> bool:
    """Returns whether the call in progress in this frame is a statement, or is returned to one."""
    while frame is not None:
        code, position = frame.f_code, frame.f_lasti
        receiver = _receivers.get((code.co_code, position))
        if receiver is None:
            receiver = _receivers[code.co_code, position] = _instruction_after(code, position)
        if receiver != "RETURN_VALUE" or code.co_flags & _RESUMABLE:
            return receiver in _DISCARDS
        frame = frame.f_back
    return False


def _instruction_after(code: CodeType, position: int) -> str:
    for it in dis.get_instructions(code):
        if it.offset > position and it.opname != "EXTENDED_ARG":
            if it.opname in _JUMPS:
                return _instruction_after(code, it.argval - 1)
            return it.argrepr if it.opname == "CALL_INTRINSIC_1" else it.opname
    return ""
