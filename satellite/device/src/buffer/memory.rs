//! The memory behind buffers: from the heap, from a mapping of its own, or from a huge page.

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::ptr::NonNull;
use std::rc::{Rc, Weak};

use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};

use super::ALIGN;

/// Buffers of at least this capacity are allocated with `mmap`, so that freeing them returns the memory to
/// the kernel immediately. The heap would retain it, and an idle process would stay at its peak size.
const MMAP_THRESHOLD: usize = 128 << 10;

const HUGE_PAGE: usize = 2 << 20;
/// Smaller buffers gain nothing from a huge page. They also include the inboxes, which would hold one while idle.
const MIN_HUGE_PART: usize = 64 << 10;
/// The limit of one pool. It bounds the memory that partly used huge pages waste.
const MAX_HUGE_PAGES: usize = 16;

/// Owned, aligned, initialised memory.
pub(super) struct Memory {
    pub(super) start: NonNull<u8>,
    pub(super) size: usize,
    /// The mapping that this is a part of.
    whole: Option<Rc<Self>>,
}

impl Memory {
    /// `size` must be a multiple of [`ALIGN`] other than zero.
    pub(super) fn zeroed(size: usize) -> Rc<Self> {
        let Ok(layout) = Layout::from_size_align(size, ALIGN) else {
            handle_alloc_error(Layout::new::<u8>());
        };
        let start = if size >= MMAP_THRESHOLD {
            let flags = ProtFlags::READ | ProtFlags::WRITE;
            // SAFETY: a new anonymous mapping at an address chosen by the kernel overlaps no other memory.
            let mapped = unsafe { mmap_anonymous(std::ptr::null_mut(), size, flags, MapFlags::PRIVATE) };
            mapped.ok().and_then(|address| NonNull::new(address.cast::<u8>()))
        } else {
            // SAFETY: the size is not zero.
            NonNull::new(unsafe { alloc_zeroed(layout) })
        };
        let start = start.unwrap_or_else(|| handle_alloc_error(layout));
        Rc::new(Self {
            start,
            size,
            whole: None,
        })
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        if self.whole.is_some() {
            return;
        }
        if self.size >= MMAP_THRESHOLD {
            // SAFETY: `zeroed` created the mapping with this size, and no references to it remain.
            if let Err(error) = unsafe { munmap(self.start.as_ptr().cast(), self.size) } {
                tracing::error!(%error, size = self.size, "cannot unmap a buffer; its memory is leaked");
            }
        } else if let Ok(layout) = Layout::from_size_align(self.size, ALIGN) {
            // SAFETY: `zeroed` allocated the memory with the same layout, and no references to it remain.
            unsafe { dealloc(self.start.as_ptr(), layout) }
        }
    }
}

/// Transparent huge pages, divided into buffers. Such a buffer is physically contiguous, so the kernel pins it at
/// once and gives the disk one segment instead of one for each 4 KiB. A page is freed with its last buffer.
#[derive(Default)]
pub(super) struct HugePages {
    /// The mapping of each page, and the offset of the page's first byte that was never given out.
    pages: Vec<(Weak<Memory>, usize)>,
}

impl HugePages {
    /// Returns `None` if the size does not suit a huge page, or the limit is reached.
    pub(super) fn zeroed(&mut self, size: usize) -> Option<Rc<Memory>> {
        if !(MIN_HUGE_PART..=HUGE_PAGE).contains(&size) {
            return None;
        }
        self.pages.retain(|(mapping, _)| mapping.strong_count() > 0);
        let has_room = |(_, used): &(_, usize)| used + size <= HUGE_PAGE;
        let mut new = None;
        if !self.pages.iter().any(has_room) && self.pages.len() < MAX_HUGE_PAGES {
            // Twice the size contains an aligned page. The rest is never touched, and takes no memory.
            let mapping = new.insert(Memory::zeroed(2 * HUGE_PAGE));
            // SAFETY: the range is in the mapping, and the advice does not change its content.
            let advised =
                unsafe { madvise(page_in(mapping).as_ptr().cast(), HUGE_PAGE, Advice::LinuxHugepage) };
            advised.ok()?;
            self.pages.push((Rc::downgrade(mapping), 0));
        }
        let (mapping, used) = self.pages.iter_mut().find(|page| has_room(page))?;
        let mapping = mapping.upgrade()?;
        // SAFETY: the part ends within the page. No other part overlaps it, because `used` only grows.
        let start = unsafe { page_in(&mapping).add(*used) };
        *used += size;
        Some(Rc::new(Memory {
            start,
            size,
            whole: Some(mapping),
        }))
    }
}

/// Returns the start of the aligned huge page in a mapping of twice its size.
fn page_in(mapping: &Memory) -> NonNull<u8> {
    mapping
        .start
        .map_addr(|address| address.saturating_add(address.get().wrapping_neg() % HUGE_PAGE))
}
