"""A table with one integer per block, which stays small even for very large disks."""

from array import array

from ...util.rounding import div_round_up

UNKNOWN = 0  # the entry of a block that the format has not loaded yet

PAGE_SHIFT = 16  # a page has the entries of 65536 blocks, and takes 512 KiB
PAGE_MASK = (1 << PAGE_SHIFT) - 1
# Blocks are grouped, and one byte per group records whether any of its blocks has been set. Larger
# tables have larger groups.
_GROUP_SHIFT_MIN, _GROUP_SHIFT_MAX = 4, 13
_GROUP_COUNT_BITS = 12


class BlockTable:
    """One integer per block, in pages that are allocated when they are first written.

    - Positive: the file offset at which the block can be read and written.
    - 0 (`UNKNOWN`): the format must load the block first.
    - Negative: a meaning that the format defines.

    `pages` remains the same list object for the life of the table.
    """

    __slots__ = ("_block_count", "_group_shift", "_shared", "_touched", "filler", "pages")

    def __init__(self, block_count: int, filler: int = UNKNOWN) -> None:
        self.filler = filler
        """The value of blocks that have never been set."""
        self._block_count = 0
        shift = block_count.bit_length() - _GROUP_COUNT_BITS
        self._group_shift = min(max(shift, _GROUP_SHIFT_MIN), _GROUP_SHIFT_MAX)
        self._shared = array("q")
        self._touched = bytearray()
        self.pages: list[array[int]] = []
        self.resize(block_count)

    def __len__(self) -> int:
        return self._block_count

    def __getitem__(self, block: int) -> int:
        return self.pages[block >> PAGE_SHIFT][block & PAGE_MASK]

    def __setitem__(self, block: int, value: int) -> None:
        page = self.pages[block >> PAGE_SHIFT]
        if page is self._shared:
            if value == self.filler:
                return
            page = self.pages[block >> PAGE_SHIFT] = array("q", self._shared)
        page[block & PAGE_MASK] = value
        self._touched[block >> self._group_shift] = 1

    def load(self, block: int, value: int) -> None:
        """Store a value that was read from the file, without marking its group as touched."""
        touched = self._touched[block >> self._group_shift]
        self[block] = value
        self._touched[block >> self._group_shift] = touched

    def touch(self, block: int) -> None:
        """Exclude a block from `filler_run` without setting it, such as a block not yet loaded."""
        self._touched[block >> self._group_shift] = 1

    def filler_run(self, block: int) -> int:
        """Return how many blocks from `block` on are known to still have the `filler` value."""
        if self._touched[block >> self._group_shift]:
            return 0
        group = self._touched.find(1, block >> self._group_shift)
        end = self._block_count if group < 0 else group << self._group_shift
        return end - block

    def resize(self, block_count: int) -> None:
        """Change the number of blocks. New blocks have the filler value."""
        old = min(self._block_count, block_count)
        values = [page if page is not self._shared else None for page in self.pages]
        page_count = div_round_up(block_count, 1 << PAGE_SHIFT)
        length = block_count if page_count == 1 else 1 << PAGE_SHIFT
        self._shared = array("q", [self.filler]) * (length if page_count > 1 else 0)
        pages: list[array[int]] = []
        for number in range(page_count):
            page = values[number] if number < len(values) else None
            if page is None and page_count > 1:
                pages.append(self._shared)
                continue
            kept = (page or array("q"))[: max(0, old - (number << PAGE_SHIFT))]
            pages.append(kept + array("q", [self.filler]) * (length - len(kept)))
        self.pages[:] = pages
        group_count = div_round_up(block_count, 1 << self._group_shift)
        self._touched += bytes(max(0, group_count - len(self._touched)))
        self._block_count = block_count
