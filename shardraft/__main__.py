"""The entry point of the command ``shardraft``, and of ``python -m shardraft``."""

from typing import NoReturn

from shardraft.platform.init_process import fork_if_process_1


def main() -> NoReturn:
    fork_if_process_1()
    from shardraft.cli.main import main as run_command  # Imported late, so that process 1 handles signals meanwhile.

    run_command()


if __name__ == "__main__":
    main()
