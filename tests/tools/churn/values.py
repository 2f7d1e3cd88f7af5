"""Values on both sides of the thresholds at which the store changes how it keeps them."""

import random
from collections.abc import Callable

# From this size on, a member with peers puts a value that looks random into a value file.
MEDIUM_BYTES = 768
# From this size on, every value goes into a value file.
LARGE_BYTES = 2048
# The largest value that can stay in a table. The CPU time of a large store grows with its keys, not with its bytes.
BULK_VALUE_BYTES = LARGE_BYTES - 1
# With only 32 different bytes, noise does not look random to the store. LZ4 still finds nothing to compress in it.
TO_32_SYMBOLS = bytes(ord("A") + byte % 32 for byte in range(256))

# The weight of each range of sizes, with both bounds included.
SIZE_WEIGHTS = {
    (0, 100): 12.0,
    (MEDIUM_BYTES - 4, MEDIUM_BYTES + 4): 20.0,
    (MEDIUM_BYTES, LARGE_BYTES - 1): 28.0,
    (LARGE_BYTES - 4, LARGE_BYTES + 4): 20.0,
    (LARGE_BYTES, 20_000): 19.5,
    (60_000, 400_000): 0.5,
}
WORDS = (b'"name":', b"spec", b"pod-17", b"ready", b"true,")
# Compresses about as well as JSON, and is longer than the largest value.
TEXT = b" ".join(
    b"%s%d" % (word, number % 97) for number, word in enumerate(random.Random(0).choices(WORDS, k=100_000))
)


def mixed_value(generator: random.Random) -> bytes:
    bounds = generator.choices(list(SIZE_WEIGHTS), list(SIZE_WEIGHTS.values()))[0]
    content = generator.choices(list(CONTENT_WEIGHTS), list(CONTENT_WEIGHTS.values()))[0]
    return content(generator, generator.randint(*bounds))


def cold_value(generator: random.Random) -> bytes:
    """Most of these stay in tables, and the others are medium values."""
    bounds = (500, MEDIUM_BYTES - 1) if generator.random() < 0.7 else (MEDIUM_BYTES, 1100)
    return generator.randbytes(generator.randint(*bounds))


def bulk_value(generator: random.Random) -> bytes:
    """Stays in a table, and takes its full size there."""
    return generator.randbytes(BULK_VALUE_BYTES).translate(TO_32_SYMBOLS)


def noise(generator: random.Random, size: int) -> bytes:
    return generator.randbytes(size)


def text(generator: random.Random, size: int) -> bytes:
    start = generator.randrange(len(TEXT) - size)
    return TEXT[start : start + size]


def zeros(_generator: random.Random, size: int) -> bytes:
    """In the WAL, this looks like the hole that a torn write leaves."""
    return bytes(size)


def repeated_noise(generator: random.Random, size: int) -> bytes:
    """A sample of this may look random, although it compresses well."""
    pattern = generator.randbytes(101)
    return (pattern * (size // len(pattern) + 1))[:size]


def padded_noise(generator: random.Random, size: int) -> bytes:
    """A value is stored compressed if that saves an eighth. Two of these shares lie on either side of that."""
    noise_bytes = int(size * generator.choice([0.5, 0.86, 0.88]))
    return generator.randbytes(noise_bytes).ljust(size, b"\0")


CONTENT_WEIGHTS: dict[Callable[[random.Random, int], bytes], int] = {
    noise: 55,
    text: 20,
    zeros: 7,
    repeated_noise: 8,
    padded_noise: 10,
}
