//! The buffers that the kernel picks from for receives on the core's ring. Scope: one set per ring.
//! Invariants: a buffer belongs to the kernel, except during [`Buffers::take`]; the memory outlives its registration.

use std::io;
use std::sync::atomic::{AtomicU16, Ordering};

use io_uring::IoUring;
use io_uring::types::BufRingEntry;
use memmap2::{MmapMut, MmapRaw};

use crate::udp::RECEIVE_PREFIX_BYTES;

pub(super) const GROUP: u16 = 0;
/// If more datagrams arrive at once, the rest is read with system calls.
const COUNT: u16 = 16;
/// Room for a full train. Only the pages that were written take memory.
const BUFFER_BYTES: usize = (65_536 + RECEIVE_PREFIX_BYTES).next_multiple_of(64);
/// The list of free buffers comes first, because it must start on a page.
const LIST_BYTES: usize = COUNT as usize * size_of::<BufRingEntry>();

pub(super) struct Buffers {
    memory: MmapRaw,
    tail: u16,
}

impl Buffers {
    /// Needs Linux 5.19. End it with [`Buffers::unregister`].
    pub(crate) fn register(ring: &IoUring) -> io::Result<Buffers> {
        let memory = MmapRaw::from(MmapMut::map_anon(LIST_BYTES + usize::from(COUNT) * BUFFER_BYTES)?);
        // SAFETY: the mapping starts on a page, has room for the list, and stays until `unregister`.
        unsafe { ring.submitter().register_buf_ring_with_flags(memory.as_ptr() as u64, COUNT, GROUP, 0)? };
        let mut buffers = Buffers { memory, tail: 0 };
        (0..COUNT).for_each(|id| buffers.provide(id));
        Ok(buffers)
    }

    pub(crate) fn unregister(self, ring: &IoUring) {
        if ring.submitter().unregister_buf_ring(GROUP).is_err() {
            // The kernel may still write to the memory.
            std::mem::forget(self);
        }
    }

    /// Lends out the first `len` bytes of the buffer that a completion names, and then returns it to the kernel.
    pub(crate) fn take(&mut self, id: u16, len: usize, read: impl FnOnce(&[u8])) {
        assert!(id < COUNT && len <= BUFFER_BYTES, "the kernel fills only the buffers that it was given");
        // SAFETY: the range lies within the mapping, and the kernel leaves it alone until `provide`.
        read(unsafe { std::slice::from_raw_parts(self.address(id), len) });
        self.provide(id);
    }

    fn address(&self, id: u16) -> *const u8 {
        self.memory.as_ptr().wrapping_add(LIST_BYTES + usize::from(id) * BUFFER_BYTES)
    }

    fn provide(&mut self, id: u16) {
        let list = self.memory.as_mut_ptr().cast::<BufRingEntry>();
        // SAFETY: the entry is within the list, and the kernel reads it only after the tail has passed it.
        let entry = unsafe { &mut *list.add(usize::from(self.tail % COUNT)) };
        entry.set_addr(self.address(id) as u64);
        entry.set_len(BUFFER_BYTES as u32);
        entry.set_bid(id);
        self.tail = self.tail.wrapping_add(1);
        // SAFETY: the tail is an aligned field of the list, and the kernel only reads it.
        unsafe { AtomicU16::from_ptr(BufRingEntry::tail(list).cast_mut()) }
            .store(self.tail, Ordering::Release);
    }
}
