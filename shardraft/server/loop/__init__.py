"""The main loop of a server process.

Start with ``driver``, then read ``turns``.

- ``collector``: when garbage is collected.
- ``driver``: runs the loop, and submits disk work to the threads.
- ``turns``: executes one turn, and sends its messages and replies.
- ``inbox``: waits for events or a deadline, and yields to other tasks.
- ``arrivals``: the bounded event queue.
- ``poller``: one epoll instance for all sockets.
- ``loop_meter``: measures how long the loop is busy.
- ``disk``: the disk threads.
"""
