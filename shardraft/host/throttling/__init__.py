"""A host that gets too little CPU time: how it notices, and how it hands its leaderships over.

Start reading at ``detector``.

- ``detector``: measures the delay of a timer, and decides whether the process is throttled.
- ``handover``: chooses faster voters for the leaderships.
- ``monitor``: runs both in the host's turns, and publishes the result.
- ``restart_load``: decides whether the host is still too busy with its restart to ask for leaderships.

See docs/troubleshooting/slowness.md.
"""
