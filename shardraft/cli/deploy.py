"""``shardraft deploy``: write a directory for each machine and client of a cluster, and keep them up to date."""

from __future__ import annotations

import click


@click.group("deploy")
def deploy_command() -> None:
    """Set up a cluster with TLS on several machines.

    \b
    shardraft deploy init prod --host 10.0.0.1,10.0.0.2,10.0.0.3
    sudo shardraft deploy install 10.0.0.1 --found
    shardraft deploy update prod --learner 10.0.0.4
    """
