"""The learners that hosts have reported.

Each process reports those below it, and a part also the other parts. The directory adds the rest of the tree.
"""

from __future__ import annotations

from shardraft.requests import LearnerAddress
from shardraft.shards.parts import part_endpoints, part_ids
from shardraft.types import NO_HOST, HostId, is_url
from shardraft_router.core.routing.directory import DIRECTORY_LAG_US_MAX, KnownDirectory
from shardraft_router.core.routing.links import Link, Links


class LearnerReports:
    """The last report of each host and learner."""

    def __init__(self, links: Links) -> None:
        self._links = links
        self._reports: dict[HostId, tuple[Link, tuple[LearnerAddress, ...]]] = {}
        """The reporter's link and its learners, oldest report first."""
        self.directory = KnownDirectory(links)

    def add(self, reporter: Link, learners: tuple[LearnerAddress, ...]) -> bool:
        """Replace the report of ``reporter``. Returns whether a learner of its last report has left or moved."""
        former = self._reports.pop(reporter.host, None)
        self._reports[reporter.host] = reporter, learners
        if former is not None and former[1] is learners:
            return False
        for address in learners:
            link = self._links.at(address.endpoint)
            if not link.up:
                link.host = address.host
            if link.host == address.host and (address.parent != NO_HOST or not link.tier):
                link.tier, link.was_reported = address.tier, True
        endpoints = {address.host: address.endpoint for address in learners}
        return former is not None and any(endpoints.get(address.host) != address.endpoint for address in former[1])

    def add_parts(self, reporter: Link, parts: int) -> None:
        """Record how many parts the learner of ``reporter`` has, on the links to all of them. Call ``add`` first."""
        hosts = part_ids(reporter.host, parts)
        reporter.parts, reporter.part_endpoints = parts, part_endpoints(reporter.host, parts, reporter.endpoint)
        if not parts:
            return
        advertised = [(each.host, each.endpoint) for each in self._reports[reporter.host][1] if each.host in hosts]
        for host, endpoint in [*advertised, *zip(hosts, reporter.part_endpoints, strict=False)]:
            link = self._links.at(endpoint)
            if link.host in (NO_HOST, host):
                link.host, link.tier, link.parts = host, link.tier or reporter.tier, parts
                if endpoint in reporter.part_endpoints:
                    # The preferred replica may be a part that is down, and so never announces the others.
                    link.part_endpoints = reporter.part_endpoints

    def _seeds(self) -> list[Link]:
        """Return the seeds and the other parts of their learners, which may advertise no address that works here."""
        links = self._links
        return [*[links.at(endpoint) for seed in links.seeds for endpoint in seed.part_endpoints], *links.seeds]

    def forget_departed(self, in_use: list[Link]) -> None:
        """Delete the links and reports of learners that nobody reports any more.

        The links ``in_use`` stay until a later call, because a deleted link gets no more updates.
        """
        links = self._links
        # Keep the links of all current reports: an unchanged report does not set their hosts and tiers again.
        current = [learners for host, (link, learners) in self._reports.items() if host in links.voters or link.up]
        reported = [links.at(each.endpoint) for learners in current for each in learners]
        links.forget_learners({*in_use, *self._seeds(), *reported, *self.directory.by_host.values()})
        for host, (reporter, _) in list(self._reports.items()):
            if host not in links.voters and (reporter.host != host or not reporter.up):
                del self._reports[host]

    def known(self) -> tuple[LearnerAddress, ...]:
        """Return all learners, sorted by tier and host id. Newer reports decide who is at which endpoint."""
        voters = self._links.voters
        has_voter_reported = any(host in self._reports for host in voters)
        by_host: dict[HostId, LearnerAddress] = {}
        for host, (reporter, learners) in self._reports.items():
            # Nothing would update the report of a disconnected learner or a removed host.
            if host in voters or reporter.up or not has_voter_reported:
                for address in learners:
                    if address.parent == NO_HOST and address.host in by_host:
                        continue  # A part only infers the position of the other parts, and their ancestors know it.
                    by_host.pop(address.host, None)
                    by_host[address.host] = address
        by_endpoint = {address.endpoint: address for address in by_host.values()}
        return tuple(sorted(by_endpoint.values(), key=lambda address: (address.tier, address.host)))

    def reported(self) -> dict[HostId, Link]:
        """Return the link to the advertised address of each learner that is reported now."""
        latest = self.directory.latest
        if latest is None:
            return {address.host: self._links.at(address.endpoint) for address in self.known()}
        by_host = dict(self.directory.by_host)
        for reporter, learners in self._reports.values():
            is_superseded = reporter.probed_us + DIRECTORY_LAG_US_MAX < self.directory.confirmed_us
            for address in learners if reporter.up else ():
                # Beside a sample, a reporter's own learners would be known to more routers than the others.
                if address.parent == NO_HOST or not (latest.is_sample or is_superseded):
                    by_host.setdefault(address.host, self._links.at(address.endpoint))
        return by_host

    def links(self, reported: dict[HostId, Link] | None = None) -> list[Link]:
        """Return one link to each learner, including the seeds that no host reports."""
        by_host = self.reported() if reported is None else dict(reported)
        for seed in self._seeds():
            if seed.tier:
                advertised = by_host.get(seed.host)
                # The next connection to a URL may reach another member, so a URL yields to an address that works.
                if advertised is None or not (seed.reason or (is_url(seed.endpoint) and advertised.up)):
                    by_host[seed.host] = seed
        return [link for link in dict.fromkeys(by_host.values()) if link.tier]
