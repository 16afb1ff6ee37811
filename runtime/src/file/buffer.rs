//! A bounded pool of aligned, whole-block buffers for direct I/O. Scope: one pool per core.
//! Owns: the count of bytes held by buffers and reads, and freed memory kept for reuse.
//! Invariants: the requested sizes of live buffers never exceed the bound in total (allocations are powers of two, so
//! they use at most twice that), and memory kept for reuse counts against it too; a buffer exposes only bytes that were
//! written to it; a buffer shared with an operation in flight is immutable.
//! Not here: who waits when the pool is empty.

use std::alloc::{self, Layout};
use std::cell::{Cell, RefCell};
use std::fmt;
use std::ops::Deref;
use std::ptr::NonNull;
use std::rc::Rc;

use bytes::Bytes;

/// The alignment of buffers, and of the offsets and lengths of reads and writes.
pub const BLOCK_BYTES: usize = 4096;
/// Allocations have `BLOCK_BYTES << class` bytes; larger ones are not kept for reuse.
const CLASSES: usize = 14;
/// Copying less than this is cheaper than replacing an aligned allocation.
const DETACHED_BYTES_MIN: usize = 32 << 10;

/// The pool has too few bytes left. Nothing was allocated; retry after buffers have been dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{wanted_bytes} bytes of disk buffers wanted, {left_bytes} of {bound_bytes} left")]
pub struct PoolEmpty {
    pub wanted_bytes: usize,
    pub left_bytes: usize,
    pub bound_bytes: usize,
}

/// Allocates buffers and counts the bytes they hold. Clones share the count.
///
/// Reference-counted rather than passed by `&mut`, because a buffer returns its bytes when its last user drops it, and
/// that user may be an operation that completes much later.
#[derive(Clone)]
pub struct BufPool {
    shared: Rc<Shared>,
}

/// Uses interior mutability, because every buffer returns its memory here. All buffers stay on the core's thread.
struct Shared {
    bound_bytes: usize,
    used_bytes: Cell<usize>,
    kept: RefCell<Kept>,
}

/// Freed memory, by size class.
#[derive(Default)]
struct Kept {
    pieces: [Vec<NonNull<u8>>; CLASSES],
    bytes: usize,
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

impl Kept {
    /// Frees pieces, the largest first, until at most `bytes_max` are kept.
    fn shrink_to(&mut self, bytes_max: usize) {
        for (class, pieces) in self.pieces.iter_mut().enumerate().rev() {
            while self.bytes > bytes_max
                && let Some(piece) = pieces.pop()
            {
                self.bytes -= BLOCK_BYTES << class;
                // SAFETY: each kept piece was allocated with the layout of its class and has no other owner.
                unsafe { alloc::dealloc(piece.as_ptr(), layout_of(BLOCK_BYTES << class)) };
            }
        }
    }
}

/// Bytes reserved from a pool and returned on drop.
struct Lease {
    shared: Rc<Shared>,
    bytes: usize,
}

impl Drop for Lease {
    fn drop(&mut self) {
        let used = self.shared.used_bytes.get();
        debug_assert!(used >= self.bytes, "a pool gets back what it gave");
        self.shared.used_bytes.set(used - self.bytes);
    }
}

/// The aligned allocation for a lease; at least as large as the lease.
struct Piece {
    memory: NonNull<u8>,
    lease: Lease,
    /// The memory now belongs to a [`Detached`].
    is_detached: Cell<bool>,
}

/// The size class that fits `bytes`, if any, and the size to allocate.
fn class_of(bytes: usize) -> (Option<usize>, usize) {
    let blocks = bytes.div_ceil(BLOCK_BYTES).max(1);
    let class = blocks.next_power_of_two().trailing_zeros() as usize;
    if class < CLASSES { (Some(class), BLOCK_BYTES << class) } else { (None, blocks * BLOCK_BYTES) }
}

fn layout_of(bytes: usize) -> Layout {
    Layout::from_size_align(bytes, BLOCK_BYTES).expect("a pool's bound is below the largest layout")
}

impl Piece {
    fn new(lease: Lease) -> Piece {
        let (class, bytes) = class_of(lease.bytes);
        let mut kept = lease.shared.kept.borrow_mut();
        let again = class.and_then(|class| kept.pieces[class].pop());
        let memory = again.inspect(|_| kept.bytes -= bytes).unwrap_or_else(|| {
            kept.shrink_to(lease.shared.bound_bytes - lease.shared.used_bytes.get());
            // SAFETY: the layout is of at least one block.
            let fresh = unsafe { alloc::alloc(layout_of(bytes)) };
            NonNull::new(fresh).unwrap_or_else(|| alloc::handle_alloc_error(layout_of(bytes)))
        });
        drop(kept);
        Piece { memory, lease, is_detached: Cell::new(false) }
    }

    /// The first `len` bytes.
    ///
    /// # Safety
    /// The first `len` bytes must be initialised.
    unsafe fn first(&self, len: usize) -> &[u8] {
        // SAFETY: the caller guarantees that the bytes are initialised, and the lease is at least that long.
        unsafe { std::slice::from_raw_parts(self.memory.as_ptr(), len) }
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        if self.is_detached.get() {
            return;
        }
        let (class, bytes) = class_of(self.lease.bytes);
        let shared = &self.lease.shared;
        let mut kept = shared.kept.borrow_mut();
        if let Some(class) = class
            && kept.bytes + bytes <= shared.bound_bytes
        {
            kept.bytes += bytes;
            kept.pieces[class].push(self.memory);
            return;
        }
        // SAFETY: the memory was allocated with this layout and has no other owner.
        unsafe { alloc::dealloc(self.memory.as_ptr(), layout_of(bytes)) };
    }
}

impl BufPool {
    pub fn new(bound_bytes: usize) -> BufPool {
        let (used_bytes, kept) = (Cell::new(0), RefCell::default());
        BufPool { shared: Rc::new(Shared { bound_bytes, used_bytes, kept }) }
    }

    fn bound_bytes(&self) -> usize {
        self.shared.bound_bytes
    }

    pub fn used_bytes(&self) -> usize {
        self.shared.used_bytes.get()
    }

    fn lease(&self, wanted_bytes: usize) -> Result<Lease, PoolEmpty> {
        let Shared { bound_bytes, ref used_bytes, .. } = *self.shared;
        let left_bytes = bound_bytes - used_bytes.get();
        if wanted_bytes > left_bytes {
            return Err(PoolEmpty { wanted_bytes, left_bytes, bound_bytes });
        }
        used_bytes.set(used_bytes.get() + wanted_bytes);
        Ok(Lease { shared: self.shared.clone(), bytes: wanted_bytes })
    }

    /// An empty buffer for up to `capacity_bytes`, rounded up to whole blocks (at least one).
    ///
    /// # Errors
    /// `PoolEmpty`, which is permanent if the rounded size exceeds the pool's bound.
    pub fn take(&self, capacity_bytes: usize) -> Result<AlignedBuf, PoolEmpty> {
        let capacity = capacity_bytes.max(1).checked_next_multiple_of(BLOCK_BYTES).unwrap_or(usize::MAX);
        Ok(AlignedBuf { piece: Piece::new(self.lease(capacity)?), len: 0 })
    }

    /// Room for a read of up to `bytes`, rounded up to whole blocks (at least one).
    ///
    /// # Errors
    /// As [`BufPool::take`].
    pub fn read_room(&self, bytes: usize) -> Result<ReadRoom, PoolEmpty> {
        let bytes = bytes.max(1).checked_next_multiple_of(BLOCK_BYTES).unwrap_or(usize::MAX);
        Ok(ReadRoom { lease: self.lease(bytes)? })
    }
}

impl fmt::Debug for BufPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BufPool({} of {} bytes)", self.used_bytes(), self.bound_bytes())
    }
}

/// A buffer that is being filled. It has one owner.
pub struct AlignedBuf {
    piece: Piece,
    /// Bytes written so far; the memory after them is uninitialised.
    len: usize,
}

impl AlignedBuf {
    /// The capacity in bytes, a multiple of the block size.
    pub fn capacity(&self) -> usize {
        self.piece.lease.bytes
    }

    /// Bytes it holds.
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The remaining capacity in bytes.
    pub fn left(&self) -> usize {
        self.capacity() - self.len
    }

    /// Appends `bytes`.
    ///
    /// # Panics
    /// If `bytes` is longer than [`AlignedBuf::left`].
    pub fn push(&mut self, bytes: &[u8]) {
        assert!(bytes.len() <= self.left(), "{} bytes into {} left", bytes.len(), self.left());
        // SAFETY: the allocation has room for `bytes` after `len`, and there is no other reference to it.
        unsafe {
            let to = self.piece.memory.as_ptr().add(self.len);
            std::ptr::copy_nonoverlapping(bytes.as_ptr(), to, bytes.len());
        }
        self.len += bytes.len();
    }

    /// Appends `count` zeros and returns them for the caller to fill in.
    ///
    /// # Panics
    /// If `count` exceeds [`AlignedBuf::left`].
    pub fn push_zeros(&mut self, count: usize) -> &mut [u8] {
        assert!(count <= self.left(), "{count} bytes into {} left", self.left());
        let from = self.len;
        // SAFETY: as in `push`.
        unsafe { std::ptr::write_bytes(self.piece.memory.as_ptr().add(from), 0, count) };
        self.len += count;
        &mut self.as_mut_slice()[from..]
    }

    /// Appends zeros up to the next block boundary, if the buffer does not end on one.
    fn pad_to_block(&mut self) {
        let padded = self.len.next_multiple_of(BLOCK_BYTES);
        self.push_zeros(padded - self.len);
    }

    /// Keeps only the first `len` bytes. Does nothing if the buffer is no longer than that.
    pub fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }

    pub fn as_slice(&self) -> &[u8] {
        // SAFETY: the first `len` bytes were written.
        unsafe { self.piece.first(self.len) }
    }

    /// The contents, mutably.
    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        // SAFETY: the first `len` bytes were written, and the borrow is the only one.
        unsafe { std::slice::from_raw_parts_mut(self.piece.memory.as_ptr(), self.len) }
    }

    /// Pads the buffer to whole blocks and makes it immutable, so that it can be read while it is written to disk. The
    /// pool counts its whole capacity until the last clone is dropped.
    pub fn freeze(mut self) -> SharedBuf {
        self.pad_to_block();
        SharedBuf(Filled::Pooled { piece: Rc::new(self.piece), len: self.len })
    }
}

impl fmt::Debug for AlignedBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AlignedBuf({} of {} bytes)", self.len, self.capacity())
    }
}

/// An immutable buffer of whole blocks. Clones share the memory.
#[derive(Clone)]
pub struct SharedBuf(Filled);

#[derive(Clone)]
enum Filled {
    Pooled { piece: Rc<Piece>, len: usize },
    Borrowed(Bytes),
}

impl SharedBuf {
    /// Wraps `bytes` without a copy, if they are whole blocks at an aligned address. No pool counts them.
    pub fn from_blocks(bytes: Bytes) -> Option<SharedBuf> {
        let aligned = bytes.as_ptr().addr().is_multiple_of(BLOCK_BYTES);
        (aligned && bytes.len().is_multiple_of(BLOCK_BYTES)).then_some(SharedBuf(Filled::Borrowed(bytes)))
    }
}

impl Deref for SharedBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            // SAFETY: the first `len` bytes were written before it was frozen.
            Filled::Pooled { piece, len } => unsafe { piece.first(*len) },
            Filled::Borrowed(bytes) => bytes,
        }
    }
}

impl fmt::Debug for SharedBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SharedBuf({} bytes)", self.len())
    }
}

/// Pool bytes reserved for a read: one or more whole blocks. The memory is allocated when the read begins.
pub struct ReadRoom {
    lease: Lease,
}

impl ReadRoom {
    pub fn bytes(&self) -> usize {
        self.lease.bytes
    }

    /// The memory, for the kernel to fill.
    pub(super) fn into_memory(self) -> Filling {
        Filling { piece: Piece::new(self.lease) }
    }

    /// Completes the read with a copy of `bytes`, whose length is at most [`ReadRoom::bytes`].
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn filled_by(self, bytes: &[u8]) -> ReadBuf {
        assert!(bytes.len() <= self.bytes(), "a read stays within its room");
        let filling = self.into_memory();
        // SAFETY: the allocation has room for `bytes` and has no other owner.
        unsafe {
            std::ptr::copy_nonoverlapping(bytes.as_ptr(), filling.as_mut_ptr(), bytes.len());
            filling.filled(bytes.len())
        }
    }
}

impl fmt::Debug for ReadRoom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ReadRoom({} bytes)", self.bytes())
    }
}

/// Memory that the kernel is reading into. Nothing else accesses it meanwhile.
pub(super) struct Filling {
    piece: Piece,
}

impl Filling {
    pub(crate) fn len(&self) -> usize {
        self.piece.lease.bytes
    }

    pub(crate) fn as_mut_ptr(&self) -> *mut u8 {
        self.piece.memory.as_ptr()
    }

    /// Converts the memory into the result of the read.
    ///
    /// # Safety
    /// The first `len` bytes must be initialised, and nothing may write to them any more.
    pub(crate) unsafe fn filled(self, len: usize) -> ReadBuf {
        ReadBuf { len: len.min(self.len()), piece: Rc::new(self.piece) }
    }
}

impl fmt::Debug for Filling {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Filling({} bytes)", self.len())
    }
}

/// The bytes returned by a read. Clones share the memory, which the pool counts until the last clone is dropped.
#[derive(Clone)]
pub struct ReadBuf {
    piece: Rc<Piece>,
    len: usize,
}

impl ReadBuf {
    /// Moves the bytes out of the pool. They are copied only if they are few, shared, or would pin much unused memory.
    pub fn into_bytes(self) -> Bytes {
        let (len, (_, capacity)) = (self.len, class_of(self.piece.lease.bytes));
        if len < DETACHED_BYTES_MIN.max(capacity / 2) || Rc::strong_count(&self.piece) > 1 {
            return Bytes::copy_from_slice(&self);
        }
        self.piece.is_detached.set(true);
        Bytes::from_owner(Detached { memory: self.piece.memory, capacity, len })
    }
}

/// The memory of a read, after it has left its pool.
struct Detached {
    memory: NonNull<u8>,
    capacity: usize,
    len: usize,
}

// SAFETY: it is the only owner of memory from the global allocator.
unsafe impl Send for Detached {}

impl AsRef<[u8]> for Detached {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: the first `len` bytes were read.
        unsafe { std::slice::from_raw_parts(self.memory.as_ptr(), self.len) }
    }
}

impl Drop for Detached {
    fn drop(&mut self) {
        // SAFETY: the memory was allocated with this layout, and its piece has given it up.
        unsafe { alloc::dealloc(self.memory.as_ptr(), layout_of(self.capacity)) };
    }
}

impl Deref for ReadBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the first `len` bytes were read.
        unsafe { self.piece.first(self.len) }
    }
}

impl fmt::Debug for ReadBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ReadBuf({} bytes)", self.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_never_gives_more_than_its_bound_and_takes_back_what_is_dropped() {
        let pool = BufPool::new(3 * BLOCK_BYTES);
        let one = pool.take(1).expect("a block");
        let room = pool.read_room(BLOCK_BYTES + 1).expect("two blocks");
        assert_eq!((one.capacity(), room.bytes()), (BLOCK_BYTES, 2 * BLOCK_BYTES));
        let refused = PoolEmpty { wanted_bytes: BLOCK_BYTES, left_bytes: 0, bound_bytes: 3 * BLOCK_BYTES };
        assert_eq!(pool.take(1).expect_err("nothing left"), refused);
        assert_eq!(pool.read_room(0).expect_err("nothing left"), refused);
        let shared = one.freeze();
        let clone = shared.clone();
        drop(shared);
        assert_eq!(pool.used_bytes(), 3 * BLOCK_BYTES);
        drop(clone);
        let read = room.filled_by(&[7; 10]);
        let clone = read.clone();
        drop(read);
        assert_eq!((pool.used_bytes(), &clone[..]), (2 * BLOCK_BYTES, &[7u8; 10][..]));
        drop(clone);
        assert_eq!(pool.used_bytes(), 0);
        assert!(pool.take(usize::MAX).is_err());
    }

    #[test]
    fn a_buffer_is_aligned_and_shows_only_what_was_put_in() {
        let pool = BufPool::new(1 << 20);
        let mut buf = pool.take(2 * BLOCK_BYTES).expect("room");
        assert_eq!(buf.as_slice().as_ptr().addr() % BLOCK_BYTES, 0);
        assert!(buf.is_empty());
        buf.push(b"head");
        buf.push_zeros(4).copy_from_slice(b"body");
        buf.as_mut_slice()[0] = b'H';
        assert_eq!(buf.as_slice(), b"Headbody");
        buf.truncate(4);
        buf.push(&[1; BLOCK_BYTES]);
        let shared = buf.freeze();
        assert_eq!(shared.len(), 2 * BLOCK_BYTES);
        assert_eq!(&shared[..4], b"Head");
        assert!(shared[4..][..BLOCK_BYTES].iter().all(|byte| *byte == 1));
        assert!(shared[4 + BLOCK_BYTES..].iter().all(|byte| *byte == 0));
    }

    #[test]
    fn memory_is_used_again_and_kept_up_to_the_bound() {
        let pool = BufPool::new(16 * BLOCK_BYTES);
        let kept = |pool: &BufPool| pool.shared.kept.borrow().bytes / BLOCK_BYTES;
        let first = pool.take(3 * BLOCK_BYTES).expect("room");
        let place = first.as_slice().as_ptr();
        drop(first);
        assert_eq!(kept(&pool), 4, "a power of two");
        assert_eq!(pool.take(4 * BLOCK_BYTES).expect("room").as_slice().as_ptr(), place);
        let many: Vec<_> = (0..16).map(|_| pool.take(1).expect("room")).collect();
        assert_eq!(kept(&pool), 0, "live buffers displace the kept ones");
        drop(many);
        assert_eq!(kept(&pool), 16);
        assert_eq!(pool.used_bytes(), 0);
    }

    #[test]
    #[should_panic(expected = "bytes into")]
    fn a_full_buffer_takes_nothing_more() {
        let mut buf = BufPool::new(1 << 20).take(1).expect("room");
        buf.push(&[0; BLOCK_BYTES]);
        buf.push(&[0]);
    }
}
