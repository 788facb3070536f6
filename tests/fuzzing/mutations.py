"""Random damage to valid encodings, with a bias towards the values that break lengths, counts and offsets."""


def mutate(random, data, others):
    """Return ``data`` after a few changes. Some of them copy bytes from one of ``others``."""
    changed = bytearray(data)
    for _ in range(random.choice((1, 1, 1, 2, 3, 8))):
        width = random.choice((1, 2, 4, 8))
        at = random.randrange(len(changed) + 1)
        if random.random() < 0.7:
            at -= at % width
        # Most changes keep the length, because most decoders check it first.
        kind = random.choices(("number", "copy", "insert", "delete", "truncate"), (20, 4, 1, 1, 1))[0]
        if kind == "number":
            changed[at : at + width] = _other_number(random, changed[at : at + width], len(changed))
        elif kind == "copy":
            other = random.choice(others)
            piece = other[random.randrange(0, len(other) + 1, width) :][: width * random.randint(1, 4)]
            changed[at : at + len(piece)] = piece
        elif kind == "insert":
            changed[at:at] = random.randbytes(width)
        elif kind == "delete":
            del changed[at : at + width]
        else:
            del changed[random.choice((at, random.randrange(12))) :]
    return bytes(changed)


def _other_number(random, encoded, size):
    old, bits = int.from_bytes(encoded, "little"), 8 * len(encoded)
    limit = 1 << bits
    edges = (0, -1, limit // 2, limit // 2 - 1, limit // 4, size)  # A compiled integer changes its form at 2**62.
    near = (old + random.randint(-8, 8), old ^ 1 << random.randrange(bits + 1), random.randrange(40))
    return (random.choice((*edges, *near, *near, random.getrandbits(bits))) % limit).to_bytes(len(encoded), "little")
