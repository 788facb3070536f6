"""The command class of servers, whose options also come from environment variables and are listed in groups.

An empty variable counts as unset, and an unknown one causes a warning. Only clients read SHARDRAFT_CERTIFICATES.
"""

from __future__ import annotations

import difflib
import os
from typing import Final

import click

ARGUMENTS: Final = "shardraft.arguments"
"""The key in ``Context.meta`` of the command's unparsed arguments, which a supervisor passes to its children."""

_ALTERNATIVES: Final = {"--peer": "--join", "--join": "--peer", "--empty": "--peer"}
"""Maps a flag to another flag that excludes it.

The first flag's environment variable is ignored if the second flag is on the command line.
"""

_OPTION_GROUPS: Final = {
    "This process": "--id --listen --advertise --data-dir --processes --part --config",
    "Founding": "--peer --shards --voters --partitioning --cluster --no-bootstrap",
    "Joining": "--join --empty --rejoin-if-empty --parent --compress --require-permit",
    "Placement": "--domain --leader-priority",
    "TLS": "--certificates --tls --insecure",
    "HTTP gateway": "--http --http-certificates --http-processes --http-drain --http-allow-host --http-tokens "
    "--http-tokens-only --https-certificate --https-key",
    "Tunnels": "--http-tunnel --http-tunnel-allow --via --via-headers-file",
}
"""The sections of ``--help`` for ``host`` and ``learner``. A last section has the remaining options."""


class EnvironmentCommand(click.Command):
    """A command that takes the default of ``--some-flag`` from ``SHARDRAFT_<COMMAND>_SOME_FLAG``.

    Click's ``auto_envvar_prefix`` would name variables after Python parameters instead of flags, and neither splits
    lists at commas nor names the variable in an error.
    """

    @property
    def prefix(self) -> str:
        return f"SHARDRAFT_{self.name}_".upper()

    def variables(self) -> dict[str, click.Option]:
        options = [option for option in self.params if isinstance(option, click.Option) and not option.hidden]
        return {self.prefix + option.opts[0].lstrip("-").replace("-", "_").upper(): option for option in options}

    def unknown_variables(self) -> dict[str, str]:
        """Return the variables with this command's prefix that match no option, each with a suggestion.

        They are not errors, because Kubernetes and Docker define variables named after services.
        """
        known = [name.removeprefix(self.prefix) for name in self.variables()]
        advice = {}
        for name in sorted(os.environ):
            if name.startswith(self.prefix) and (suffix := name.removeprefix(self.prefix)) not in known:
                near = difflib.get_close_matches(suffix.upper(), known, n=1)
                advice[name] = f"did you mean {self.prefix}{near[0]}?" if near else f"see shardraft {self.name} --help"
        return advice

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[ARGUMENTS] = tuple(args)
        flags = {argument.partition("=")[0] for argument in args}
        sources: dict[click.Parameter | None, str] = {}
        ctx.default_map = {}
        for name, option in self.variables().items():
            flag, value = option.opts[0], os.environ.get(name, "").strip()
            if value and flag not in flags and _ALTERNATIVES.get(flag) not in flags:
                sources[option] = name
                values = [value] if isinstance(option.type, click.Path) else value.replace(",", " ").split()
                ctx.default_map[str(option.name)] = values if option.multiple else value
        try:
            return super().parse_args(ctx, args)
        except click.BadParameter as error:
            error.param_hint = sources.get(error.param, error.param_hint)
            raise

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        records = {each.opts[0]: record for each in self.get_params(ctx) if (record := each.get_help_record(ctx))}
        groups = {
            title: [records.pop(flag) for flag in flags.split() if flag in records]
            for title, flags in _OPTION_GROUPS.items()
        }
        for title, found in {**groups, "Other options": list(records.values())}.items():
            if found:
                with formatter.section(title):
                    formatter.write_dl(found)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Environment"):
            formatter.write_text(
                f"Every option can be set by a variable: --data-dir by {self.prefix}DATA_DIR, and so on. Separate "
                "repeated values with commas, and set switches to true or false. The command line takes precedence."
            )
