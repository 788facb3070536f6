"""A leaderboard: the best players from a reverse scan, and a player's rank from a count.

    python examples/leaderboard.py add NAME POINTS
    python examples/leaderboard.py top [COUNT]
    python examples/leaderboard.py rank NAME

All commands use the cluster that SHARDRAFT_ENDPOINT or SHARDRAFT_CERTIFICATES selects, or else that of
``shardraft dev``.
"""

import sys

from shardraft_router.blocking import Router, Transaction, open_router

SCORES = "leaderboard/score/"  # NAME: the player's score
RANKING = "leaderboard/ranking/"  # SCORE/NAME: no value. Scores have 18 digits, so that keys sort by score.


def add(router: Router, name: str, points: int) -> int:
    """Change a score, which stays between 0 and 18 nines. The transaction keeps both keys consistent."""

    def move(transaction: Transaction) -> int:
        former = int(transaction.get(SCORES + name) or 0)
        score = min(max(former + points, 0), 10**18 - 1)
        transaction.delete(f"{RANKING}{former:018}/{name}")
        transaction.put(f"{RANKING}{score:018}/{name}", b"")
        transaction.put(SCORES + name, b"%d" % score)
        return score

    return router.transact(move)


def top(router: Router, count: int) -> list[tuple[str, int]]:
    best = router.scan(prefix=RANKING, reverse=True, limit=count, keys_only=True)
    entries = [key.decode().removeprefix(RANKING).split("/", 1) for key, _ in best]
    return [(name, int(score)) for score, name in entries]


def rank(router: Router, name: str) -> int:
    """Return 1 plus the number of players with a higher score, so that equal scores share a rank."""
    score = int(router.get(SCORES + name) or sys.exit(f"{name} has no score"))
    return 1 + router.count(prefix=RANKING, start=f"{RANKING}{score:018}0")  # "0" sorts right after "/".


if __name__ == "__main__":
    with open_router() as router:
        match sys.argv[1:]:
            case ["add", name, points] if points.removeprefix("-").isdecimal():
                print(add(router, name, int(points)))
            case ["top", *count] if len(count) <= 1 and all(map(str.isdecimal, count)):
                for name, score in top(router, int(count[0]) if count else 10):
                    print(score, name)
            case ["rank", name]:
                print(rank(router, name))
            case _:
                sys.exit(__doc__)
