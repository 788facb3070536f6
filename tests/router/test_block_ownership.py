"""Which blocks get a cancel scope under trio. It depends on bytecode, so it also runs on the newest Python."""

from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress

from shardraft_router.runtime.block_ownership import block_stays_in_task


class Expect(nullcontext):
    async def __aenter__(self):
        assert block_stays_in_task() is self.enter_result


@asynccontextmanager
async def wrapped(stays):
    async with Expect(stays):
        yield


async def generator():
    async with Expect(False), wrapped(False), AsyncExitStack() as stack:
        await stack.enter_async_context(Expect(False))
        async with Expect(True), wrapped(True):
            pass
        yield 1
    async with Expect(False):
        try:
            raise KeyError
        except KeyError:
            yield 2


def test_only_blocks_around_the_yield_of_a_plain_generator_may_change_tasks():
    yielded = []

    async def main():
        async with Expect(True), wrapped(True), AsyncExitStack() as stack:
            await stack.enter_async_context(wrapped(True))
            yielded.extend([each async for each in generator()])

    with suppress(StopIteration):
        main().send(None)
    assert yielded == [1, 2]
