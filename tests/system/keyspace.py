"""The keys that the programs write and the checks judge."""

from tests.system.clock import now

KEYS, COUNTERS, ACCOUNTS, RECEIPTS = "keys/", "counters/", "accounts/", "receipts/"
EXPIRING, SERVICES, BULK, GROWTH = "expiring/", "services/", "bulk/", "growth/"
FOLDERS, FILLER = "folders/", "filler/"
TAGS = range(6)
CONTENDED_LOCKS = ("first", "second", "third")
ABANDONED_LOCK = "abandoned"
LISTED_LOCKS = (*CONTENDED_LOCKS, ABANDONED_LOCK)
HELD_LOCKS = ("held-asyncio", "held-trio", "held-threads", "held-http")
QUIET_KEY = KEYS + "{0}/-quiet"
"""The probe writes it so rarely that an HTTP watch of it gets heartbeats."""
BALANCE = 1000

# Each write with an unknown outcome makes more results legal. So programs regularly move on to new keys.
KEY_SECONDS, COUNTER_SECONDS = 10, 2


def current_key(tag, random):
    """Return one of the tag's three newest keys."""
    return f"{KEYS}{{{tag}}}/{now() // KEY_SECONDS - random.randrange(3):.0f}"


def current_counter():
    return f"{COUNTERS}{now() // COUNTER_SECONDS:.0f}"


def beat_key(tag):
    """Return the key that the probe keeps writing. Its value shows how current a copy of the tag's keys is."""
    return f"{KEYS}{{{tag}}}/-beat"


def tag_of(key):
    return key[key.index("{") + 1 : key.index("}")]


def account_key(number):
    return f"{ACCOUNTS}{{{number}}}"


def account_value(balance, version):
    return b"%d %d" % (balance, version)


def parse_account(value):
    """Return the balance, and the version, which is the number of transfers that have changed the account."""
    balance, version = map(int, value.split())
    return balance, version


def text_of(value):
    """Return a value as the history has it, without the spaces that make some values large."""
    return None if value is None else value.decode().rstrip()
