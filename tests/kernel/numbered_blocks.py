"""Blocks that a guest writes, each with its number and a write count.

This exposes both a lost acknowledged write and a stale one.
"""

import contextlib

_COUNT = 16
_WRITERS = 2

# How often each block was written and acknowledged is in /run/blocks.
_SCRIPT = f"""
set -e
write() {{
    read -r version < /run/blocks/$1
    version=$((version + 1))
    printf '%-4095s\\n' "$1 $version" |
        dd of=$device seek=$1 bs=4k iflag=fullblock oflag=direct conv=notrunc status=none
    echo $version > /run/blocks/$1
}}
each() {{
    for block in $(seq $1 {_WRITERS} {_COUNT - 1}); do write $block; done
}}
until_enough() {{
    while :; do
        for block in $(seq $1 {_WRITERS} {_COUNT - 1}); do
            write $block
            [ ! -e /run/enough ] || return 0
        done
    done
}}
for first in $(seq 0 {_WRITERS - 1}); do
    $what $first &
    writers="$writers $!"
done
for writer in $writers; do wait $writer; done
"""


class NumberedBlocks:
    """Numbered blocks at the start of `device`, which must hold no other data there."""

    def __init__(self, guest, device):
        self._guest, self._device = guest, device
        blocks = f"$(seq 0 {_COUNT - 1})"
        guest.run(f"mkdir /run/blocks; for block in {blocks}; do echo 0 > /run/blocks/$block; done")
        self.write()

    def write(self):
        """Write each block once."""
        self._guest.run(f"device={self._device} what=each{_SCRIPT}")

    @contextlib.contextmanager
    def writing(self):
        """Write during the block. Raises if a write fails."""
        self._guest.run("rm -f /run/enough; touch /run/begin")
        load = self._guest.start(f"device={self._device} what=until_enough{_SCRIPT}")
        for first in range(_WRITERS):
            written = f"[ /run/blocks/{first} -nt /run/begin ]"
            self._guest.run(f"until {written}; do sleep 0.1; done")
        yield
        self._guest.run("touch /run/enough")
        load.wait()

    def check(self):
        """Check that each block has its last acknowledged content. No writes may be running."""
        read = f"dd if={self._device} bs=4k count={_COUNT} iflag=direct status=none"
        found = self._guest.run(f"{read} | sed 's/ *$//'")
        written = 'read -r version < /run/blocks/$block; echo "$block $version"'
        wanted = self._guest.run(f"for block in $(seq 0 {_COUNT - 1}); do {written}; done")
        assert found.splitlines() == wanted.splitlines()
