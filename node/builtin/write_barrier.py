"""Adds a write barrier to the script engine, so that it can restore only what a call has written.

Before each store the barrier marks a card in the table `CARDS`. `plugin-sdk/js/engine/src/snapshot.rs` owns that
table, and has the same constants. A mark covers the `LINE_BYTES` bytes from its address on. So one mark serves several
fields of a struct.

Stores to a stack frame or to a constant address get no barrier, since the heap has neither. An unknown instruction is
an error, since it might write to memory.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import NamedTuple

LINE_BYTES = 64
CARD_COUNT = 16_384
# The widest store has 8 bytes, and may be unaligned.
WINDOW_BYTES = LINE_BYTES - 8
# The linker makes the stack pointer the first global.
STACK_POINTER = 0
HEADER_BYTES = 8
I32, I64, F32, F64 = 0x7F, 0x7E, 0x7D, 0x7C


class Section(IntEnum):
    TYPE = 1
    IMPORT = 2
    FUNCTION = 3
    GLOBAL = 6
    EXPORT = 7
    CODE = 10


# The section of a component that holds a core module.
MODULE_SECTION = 1


class Op(IntEnum):
    UNREACHABLE = 0x00
    NOP = 0x01
    BLOCK = 0x02
    LOOP = 0x03
    IF = 0x04
    ELSE = 0x05
    END = 0x0B
    BR = 0x0C
    BR_IF = 0x0D
    BR_TABLE = 0x0E
    RETURN = 0x0F
    CALL = 0x10
    CALL_INDIRECT = 0x11
    DROP = 0x1A
    SELECT = 0x1B
    LOCAL_GET = 0x20
    LOCAL_SET = 0x21
    LOCAL_TEE = 0x22
    GLOBAL_GET = 0x23
    GLOBAL_SET = 0x24
    I32_STORE8 = 0x3A
    MEMORY_SIZE = 0x3F
    MEMORY_GROW = 0x40
    I32_CONST = 0x41
    I64_CONST = 0x42
    F32_CONST = 0x43
    F64_CONST = 0x44
    I32_ADD = 0x6A
    I32_SUB = 0x6B
    I32_AND = 0x71
    I32_SHR_U = 0x76
    PREFIX = 0xFC
    MEMORY_COPY = 0xFC0A
    MEMORY_FILL = 0xFC0B


LOADS = range(0x28, 0x36)
# The type of the value that each store takes.
STORES = dict(zip(range(0x36, 0x3F), [I32, I64, F32, F64, I32, I32, I64, I64, I64]))
UNARY = {0x45, 0x50, *range(0x67, 0x6A), *range(0x79, 0x7C), *range(0x8B, 0x92), *range(0x99, 0xA0), *range(0xA7, 0xC5)}
UNARY |= {*range(0xFC00, 0xFC08)}
BINARY = {*range(0x45, 0xC5)} - UNARY
# The operands of the instructions that compute one value.
OPERAND_COUNTS = {
    **dict.fromkeys([Op.GLOBAL_GET, Op.MEMORY_SIZE, Op.I64_CONST, Op.F32_CONST, Op.F64_CONST], 0),
    **dict.fromkeys([*UNARY, *LOADS, Op.MEMORY_GROW], 1),
    **dict.fromkeys(BINARY, 2),
    Op.SELECT: 3,
}
# The LEB128 numbers after each opcode, except for `br_table` and the constants of floats.
IMMEDIATE_COUNTS = {
    **dict.fromkeys([*UNARY, *BINARY, Op.UNREACHABLE, Op.NOP, Op.ELSE, Op.END, Op.RETURN, Op.DROP, Op.SELECT], 0),
    **dict.fromkeys([Op.BLOCK, Op.LOOP, Op.IF, Op.BR, Op.BR_IF, Op.CALL, Op.I32_CONST, Op.I64_CONST], 1),
    **dict.fromkeys([*range(Op.LOCAL_GET, Op.GLOBAL_SET + 1), Op.MEMORY_SIZE, Op.MEMORY_GROW, Op.MEMORY_FILL], 1),
    **dict.fromkeys([*LOADS, *STORES, Op.CALL_INDIRECT, Op.MEMORY_COPY], 2),
}


class Reader:
    def __init__(self, content: bytes) -> None:
        self.content = content
        self.at = 0

    def has_more(self) -> bool:
        return self.at < len(self.content)

    def byte(self) -> int:
        self.at += 1
        return self.content[self.at - 1]

    def take(self, count: int) -> bytes:
        self.at += count
        return self.content[self.at - count : self.at]

    def number(self) -> int:
        """Reads a LEB128 number as unsigned."""
        value = shift = 0
        while (byte := self.byte()) >= 0x80:
            value |= (byte & 0x7F) << shift
            shift += 7
        return value | byte << shift

    def sized(self) -> bytes:
        return self.take(self.number())


def leb128(value: int) -> bytes:
    """Encodes a number that is not negative. It reads the same as signed and as unsigned."""
    return bytes([value]) if value < 0x40 else bytes([value & 0x7F | 0x80]) + leb128(value >> 7)


def sized(content: bytes) -> bytes:
    return leb128(len(content)) + content


def encode(op: Op, *immediates: int) -> bytes:
    return bytes([op]) + b"".join(map(leb128, immediates))


class Instruction(NamedTuple):
    op: int
    # The last one: the index of a local, or the offset of a store.
    immediate: int
    encoded: bytes


def decode(reader: Reader) -> Iterator[Instruction]:
    while reader.has_more():
        start, op, immediate = reader.at, reader.byte(), 0
        if op == Op.PREFIX:
            op = op << 8 | reader.number()
        if op in (Op.F32_CONST, Op.F64_CONST):
            reader.take(4 if op == Op.F32_CONST else 8)
        elif op != Op.BR_TABLE and op not in IMMEDIATE_COUNTS:
            raise ValueError(f"the write barrier does not know the instruction {op:#x}")
        else:
            for _ in range(reader.number() + 1 if op == Op.BR_TABLE else IMMEDIATE_COUNTS[op]):
                immediate = reader.number()
        yield Instruction(op, immediate, reader.content[start : reader.at])


@dataclass
class Exports:
    """The engine's items that the barrier uses."""

    cards_address: int
    mark_range: int
    restore_lines: int


class Origin(Enum):
    """Where a value on the operand stack comes from."""

    # A constant, or a frame pointer.
    OUTSIDE_HEAP = auto()
    LOCAL = auto()
    COMPUTED = auto()
    # A call, or another basic block.
    UNKNOWN = auto()


class Operand(NamedTuple):
    origin: Origin
    # The instruction that has pushed it.
    position: int = 0
    local: int = 0
    # The assignments to that local in the text before.
    version: int = 0


class Mark(NamedTuple):
    local: int
    version: int
    offset: int


def frame_pointers(code: list[Instruction], parameters: int) -> set[int]:
    """The locals that are only ever assigned the stack pointer less a constant, or a copy of such a local."""
    assignments = defaultdict(list)
    for position, instruction in enumerate(code):
        if instruction.op in (Op.LOCAL_SET, Op.LOCAL_TEE) and instruction.immediate >= parameters:
            assignments[instruction.immediate].append(code[max(position - 3, 0) : position])
    found: set[int] = set()

    def is_frame(before: list[Instruction]) -> bool:
        if [instruction.op for instruction in before] == [Op.GLOBAL_GET, Op.I32_CONST, Op.I32_SUB]:
            return before[0].immediate == STACK_POINTER
        return before[-1].op in (Op.LOCAL_GET, Op.LOCAL_TEE) and before[-1].immediate in found

    for local, sources in assignments.items():
        if all(map(is_frame, sources)):
            found.add(local)
    return found


class Function:
    """Adds the barriers to one function, in one pass that follows the operand stack within each basic block."""

    # The added locals. The first holds an address, and the last the length of a bulk write.
    SCRATCH_TYPES = [I32, I64, F32, F64, I32, I32]

    def __init__(self, body: bytes, parameters: int, exports: Exports) -> None:
        reader = Reader(body)
        self.exports = exports
        self.locals = [(reader.number(), reader.byte()) for _ in range(reader.number())]
        self.scratch = parameters + sum(count for count, _ in self.locals)
        self.code = list(decode(reader))
        self.output = [instruction.encoded for instruction in self.code]
        self.frame_pointers = frame_pointers(self.code, parameters)
        self.versions: dict[int, int] = defaultdict(int)
        self.stack: list[Operand] = []
        # For each enclosing block, the marks that every path to here has made.
        self.marks: list[set[Mark]] = [set()]

    def with_barriers(self) -> bytes:
        for position, instruction in enumerate(self.code):
            self.step(position, instruction)
        declared = self.locals + [(1, kind) for kind in self.SCRATCH_TYPES]
        head = leb128(len(declared)) + b"".join(leb128(count) + bytes([kind]) for count, kind in declared)
        return head + b"".join(self.output)

    def pop(self, count: int) -> Operand:
        """Removes operands, and returns the deepest."""
        deepest = self.stack[-count] if 0 < count <= len(self.stack) else Operand(Origin.UNKNOWN)
        del self.stack[max(len(self.stack) - count, 0) :]
        return deepest

    def step(self, position: int, instruction: Instruction) -> None:
        op, local = instruction.op, instruction.immediate
        if op in (Op.LOCAL_GET, Op.LOCAL_SET, Op.LOCAL_TEE):
            if op != Op.LOCAL_GET:
                self.pop(1)
                self.versions[local] += 1
            if op != Op.LOCAL_SET:
                origin = Origin.OUTSIDE_HEAP if local in self.frame_pointers else Origin.LOCAL
                self.stack.append(Operand(origin, position, local, self.versions[local]))
        elif op == Op.I32_CONST:
            self.stack.append(Operand(Origin.OUTSIDE_HEAP))
        elif op in OPERAND_COUNTS:
            self.pop(OPERAND_COUNTS[op])
            self.stack.append(Operand(Origin.COMPUTED, position))
        elif op in STORES:
            self.guard_store(position, self.pop(2))
        elif op in (Op.MEMORY_COPY, Op.MEMORY_FILL):
            self.guard_bulk_write(position, self.pop(3))
        else:
            self.stack.clear()
            self.follow_blocks(op)

    def follow_blocks(self, op: int) -> None:
        if op in (Op.END, Op.ELSE):
            self.marks.pop()
        if op in (Op.BLOCK, Op.IF, Op.ELSE):
            self.marks.append(set(self.marks[-1]))
        elif op == Op.LOOP:
            # An assignment further down may come first in the next iteration.
            self.marks.append(set())

    def guard_store(self, position: int, address: Operand) -> None:
        store = self.code[position]
        offset = store.immediate - store.immediate % WINDOW_BYTES
        keep_address = encode(Op.LOCAL_TEE, self.scratch)
        if address.origin == Origin.LOCAL:
            mark = Mark(address.local, address.version, offset)
            if mark not in self.marks[-1]:
                self.marks[-1].add(mark)
                self.output[address.position] += self.barrier(address.local, offset)
        elif address.origin == Origin.COMPUTED:
            self.output[address.position] += keep_address + self.barrier(self.scratch, offset)
        elif address.origin == Origin.UNKNOWN:
            value = self.scratch + self.SCRATCH_TYPES.index(STORES[store.op], 1)
            before = encode(Op.LOCAL_SET, value) + keep_address + self.barrier(self.scratch, offset)
            self.output[position] = before + encode(Op.LOCAL_GET, value) + store.encoded

    def guard_bulk_write(self, position: int, target: Operand) -> None:
        if target.origin == Origin.OUTSIDE_HEAP:
            return
        address, source, length = self.scratch, self.scratch + 4, self.scratch + 5
        parts = [encode(Op.LOCAL_SET, length), encode(Op.LOCAL_SET, source), encode(Op.LOCAL_TEE, address)]
        parts += [encode(Op.LOCAL_GET, length), encode(Op.CALL, self.exports.mark_range)]
        parts += [encode(Op.LOCAL_GET, local) for local in (address, source, length)]
        self.output[position] = b"".join(parts) + self.output[position]

    def barrier(self, local: int, offset: int) -> bytes:
        """`CARDS[(local + offset) / LINE_BYTES % CARD_COUNT] = 1`"""
        parts = [encode(Op.LOCAL_GET, local)]
        if offset:
            parts += [encode(Op.I32_CONST, offset), encode(Op.I32_ADD)]
        parts += [encode(Op.I32_CONST, LINE_BYTES.bit_length() - 1), encode(Op.I32_SHR_U)]
        parts += [encode(Op.I32_CONST, CARD_COUNT - 1), encode(Op.I32_AND)]
        parts += [encode(Op.I32_CONST, 1), encode(Op.I32_STORE8, 0, self.exports.cards_address)]
        return b"".join(parts)


def sections_of(file: bytes) -> list[tuple[int, bytes]]:
    reader, sections = Reader(file[HEADER_BYTES:]), []
    while reader.has_more():
        sections.append((reader.byte(), reader.sized()))
    return sections


def with_section(file: bytes, kind: int, content: bytes) -> bytes:
    """Replaces the first section of a kind."""
    sections = sections_of(file)
    sections[[other for other, _ in sections].index(kind)] = (kind, content)
    return file[:HEADER_BYTES] + b"".join(bytes([other]) + sized(section) for other, section in sections)


def exports_of(sections: dict[int, bytes]) -> Exports:
    reader, indices = Reader(sections[Section.EXPORT]), {}
    for _ in range(reader.number()):
        name = reader.sized().decode()
        reader.byte()
        indices[name] = reader.number()
    reader, values = Reader(sections[Section.GLOBAL]), []
    for index in range(reader.number()):
        if reader.take(3) != bytes([I32, index == STACK_POINTER, Op.I32_CONST]):
            raise ValueError(f"global {index} is neither the stack pointer nor an address")
        values.append(reader.number())
        reader.byte()
    return Exports(values[indices["CARDS"]], indices["mark_range"], indices["restore_lines"])


def parameter_counts(sections: dict[int, bytes]) -> list[int]:
    """The number of parameters of each function that the module defines."""
    reader, of_type = Reader(sections[Section.TYPE]), []
    for _ in range(reader.number()):
        reader.byte()
        of_type.append(len(reader.sized()))
        reader.sized()
    reader = Reader(sections[Section.FUNCTION])
    return [of_type[reader.number()] for _ in range(reader.number())]


def add_write_barrier(component: bytes) -> bytes:
    """Rewrites the component's first core module, which is the engine. That module imports only functions."""
    module = next(section for kind, section in sections_of(component) if kind == MODULE_SECTION)
    sections = dict(sections_of(module))
    exports, imported = exports_of(sections), Reader(sections[Section.IMPORT]).number()
    reader = Reader(sections[Section.CODE])
    code = [leb128(reader.number())]
    for index, parameters in enumerate(parameter_counts(sections), imported):
        body = reader.sized()
        is_exempt = index in (exports.mark_range, exports.restore_lines)
        code.append(sized(body if is_exempt else Function(body, parameters, exports).with_barriers()))
    return with_section(component, MODULE_SECTION, with_section(module, Section.CODE, b"".join(code)))
