"""The timeout of a transaction says how often its function ran, because writes outside the transaction were applied."""

import pytest

from shardraft_router import transaction as transactions
from shardraft_router.blocking import DeadlineExceeded


@pytest.mark.replaces_code
@pytest.mark.parametrize("attempts", [1, 2, 3])
def test_a_timeout_after_several_attempts_mentions_writes_outside_the_transaction(router, monkeypatch, attempts):
    accounts = router.bucket("accounts/")
    accounts.put_many({"ann": attempts, "bob": 0})

    def transfer(transaction):
        accounts.put("ann", left := transaction.get("ann") - 1)
        transaction.put("bob", transaction.get("bob") + 1)
        if not left:
            monkeypatch.setattr(transactions, "now_us", lambda: 1 << 62)

    with pytest.raises(DeadlineExceeded, match="it was not applied") as raised:
        accounts.transact(transfer)
    remark = f"; the function ran {attempts} times; any writes outside the transaction were repeated"
    assert str(raised.value).endswith(remark if attempts >= 3 else "it was not applied")
    assert (raised.value.applied, accounts.get("ann"), accounts.get("bob")) == ("no", 0, 0)
