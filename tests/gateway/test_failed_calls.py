"""A gateway frees the body of a refused request without the garbage collector."""

import pytest

from tests.garbage import no_cycles

BATCH = b'{"operations": [{"op": "put", "key": "failed-call", "value": "", "if_absent": true}]}'


@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        pytest.param("PUT", "/v1/kv/failed-call?if_absent=true", b"value", 412, id="small put"),
        pytest.param("PUT", "/v1/kv/failed-call?if_absent=true", bytes(1_000_000), 412, id="large put"),
        pytest.param("PUT", "/v1/kv/" + "k" * 2000, b"value", 400, id="long key"),
        pytest.param("POST", "/v1/batch", BATCH, 412, id="batch"),
        pytest.param("POST", "/v1/batch", BATCH[:-1], 400, id="bad JSON"),
        pytest.param("GET", "/v1/kv/never-written", None, 404, id="get"),
        pytest.param("GET", "/v1/watch?prefix=a&token=bad", None, 400, id="watch"),
    ],
)
def test_a_refused_request_leaves_no_reference_cycle(call, method, path, body, status):
    assert call("PUT", "/v1/kv/failed-call", b"").status == 200
    with no_cycles():
        assert call(method, path, body, content_type="application/json").status == status
        assert call("GET", "/v1/kv/failed-call").status == 200  # The first request has certainly ended.
