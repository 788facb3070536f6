"""One round of fuzzing, which its seed determines."""

from random import Random

from tests.fuzzing.mutations import mutate


def fuzz(target, seed, inputs):
    """Give ``target`` damaged inputs, and return how many it accepts. An unexpected error is raised with its input."""
    random, accepted = Random(seed), []
    for _ in range(inputs):
        # Damaging an accepted input again reaches values that are far from all samples.
        parents = accepted if accepted and random.random() < 0.5 else target.samples
        data = mutate(random, random.choice(parents), target.samples)
        try:
            target.decode(data)
        except target.errors:
            continue
        except Exception as error:
            error.add_note(f"seed {seed}, input {data.hex()}")
            raise
        accepted.append(data)
    return len(accepted)
