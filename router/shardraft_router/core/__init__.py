"""The client logic of shardraft as one pure state machine: no async, clock, entropy, threads or I/O.

The core routes operations by the shard map, coalesces the operations of all tasks into one columnar batch per shard,
numbers batches so that they apply exactly once, follows leader changes, retries within each operation's deadline,
chooses replicas for stale reads, and plans scans.

It must never open a connection, encode a frame, read a clock, wake a task or log. A driver or a simulated client does
that. Of ``shardraft``, it imports only ``requests`` and the packages below it.

After any event, the driver passes the event in, flushes, takes the output, and executes it::

    core = RouterCore(session=sixteen_random_bytes, random=Random(seed), limits=RouterLimits(),
                      codec=codec, endpoints=("h1:7001", "h2:7001"), entropy=os.urandom)

    call = core.write(PUT, key, value, ANY_REVISION, deadline_us=now_us() + 10_000_000)   # any number of calls
    call.waiter = handle_of_the_caller

    core.flush(now_us())                                     # once per pass, not once per operation
    output = core.take()
    for endpoint, request in output.requests: send(endpoint, request)
    for call in output.completed: wake(call.waiter)          # call.error or call.revision is set
    for endpoint in output.drops: close(endpoint)            # the core already treats it as disconnected
    if output.wanted is not None: connect_to_exactly(output.wanted)

    # Follow each of these inputs with flush and take. After replies, the driver may call only take, let the woken
    # tasks run, and then flush once for all of them if they made new calls or ``core.wants_flush`` is true.
    core.host_connected(endpoint, host_id, tier, now_us())   # after the hello
    core.host_disconnected(endpoint, now_us(), "reason")     # also when connecting failed
    core.received(endpoint, reply, now_us())                 # on ProtocolError: close, then host_disconnected
    core.bytes_received(endpoint, now_us())                  # part of a reply arrived
    core.sending_delayed(endpoint, since_us, until_us)       # requests waited in the send buffer of a slow link
    core.suspect_connections(now_us())                       # the wall clock jumped
    core.tick(now_us())                                      # at core.next_deadline_us at the latest
    core.cancel(call)                                        # the caller stopped waiting

To the core, an endpoint is only a name, from the shard map or from the constructor. The core requests connections
through ``wanted`` and never assumes that one exists. The driver connects in the background, retries with its own
backoff, and reports each failure. It must send the requests for an endpoint in order on one connection, as TCP does. A
request may be lost with its connection, or be executed after the connection closed. But it must never be delivered
twice, or a refusal would not prove that it had no effect.

The core guarantees:

- A call is reported as completed once, by ``take``. The parts of a group are not reported; the group is.
- A call completes no later than its deadline, provided that ``tick`` is called, and never after ``cancel``.
- An error's ``applied`` covers all attempts of the operation, not only the last.
- The same inputs, including the results of ``entropy``, give the same outputs.

A batch is frozen when it is first sent: every retry repeats its sequence number and operations. After an attempt with
an unknown outcome, only a result from the shard's session table resolves it. ``answered_below`` is the sequence number
of the oldest batch that may still be retried. A batch that no caller waits for is not retried, so the shard refuses its
delayed duplicates once a later batch has raised ``answered_below``.

Start with ``core``, then read ``calls``, ``lanes`` and ``writes``.

- ``core``: ``RouterCore``, the entry point for all inputs and outputs.
- ``calls``: the objects that callers wait for.
- ``call_slots``: the limit on concurrent calls.
- ``paused_puts``: the writes that wait for a shard to regain space.
- ``earlier_writes``: the writes for which a release or a closing router waits.
- ``overload``: which calls an overloaded host may refuse, and the backoff for new calls after a refusal.
- ``speculation``: predicts the requests of a call, for the fast path of the blocking client.
- ``exchange``: the state that all parts share, and the completion of calls.
- ``lanes``: the queues of all shards, and routing calls to them.
- ``writes``: one shard's write queue, with retries.
- ``batches``: sessions, and batches that keep their identity across retries.
- ``retired_sessions``: ending the sessions that were replaced after a broken connection.
- ``reads``: one shard's read queues, with retries.
- ``hedging``: sending overdue reads to a second replica.
- ``pacing``: delaying requests under load, so that batches are larger.
- ``freshness``: read policies, and causal tokens.
- ``sealing``: the text form of watch tokens and cursors.
- ``scans``: scans, lists and counts.
- ``cuts``: reads that show no part of a transaction.
- ``whole``: below feature level 8, repairing reads that show part of a transaction.
- ``counters``: ``add``.
- ``prefix_deletion``: ``delete_prefix`` and ``delete_many``.
- ``tasks``: multi-step background work, as generators.
- ``arguments``: converting callers' arguments to exact built-in types.
- ``keys``: converting text keys to bytes.
- ``limits``: limits, timeouts and argument checks.
- ``routing``: connections, and choosing the host for a request.
- ``watches``: watches and in-memory replicas.
- ``locks``: locks, and keys that are kept alive.
- ``transactions``: ``transact``, and batches and snapshot reads across shards.
- ``machines``: replicated state machines that applications define.
- ``cohorts``, ``positions``, ``lock_queries``: re-exports for pickles of version 0.2.0.
"""

from shardraft.types import NEVER_US
from shardraft_router.core.calls import (
    AtomicCall,
    Call,
    HostCall,
    PageCall,
    ReadCall,
    ReadGroup,
    RequestFactory,
    WriteCall,
    WriteGroup,
)
from shardraft_router.core.core import RouterCore
from shardraft_router.core.exchange import Output
from shardraft_router.core.limits import RouterLimits
from shardraft_router.core.scans.cursors import ScanCursor

__all__ = [
    "NEVER_US",
    "AtomicCall",
    "Call",
    "HostCall",
    "Output",
    "PageCall",
    "RequestFactory",
    "ReadCall",
    "ReadGroup",
    "RouterCore",
    "RouterLimits",
    "ScanCursor",
    "WriteCall",
    "WriteGroup",
]
