//! Aligned, fixed-capacity buffers for direct I/O, with a per-thread pool for reuse.
//!
//! A [`Buf`] is allocated zeroed and its memory stays initialised, so its length can change freely within its
//! capacity. Its content is unspecified: a reused buffer still holds its previous data. Buffers and pools are
//! `!Send`, like the reactor that fills them.

mod memory;

use std::cell::RefCell;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::rc::Rc;
use std::time::Duration;

use self::memory::{HugePages, Memory};

/// Alignment and minimum capacity of every buffer. It satisfies the direct I/O requirements of any disk.
pub const ALIGN: usize = 4096;

/// Number of size classes: 4 KiB, 8 KiB, … 16 MiB. Larger buffers are never cached.
const SIZE_CLASSES: usize = 13;

/// Default limit on the bytes that a pool caches, across all size classes.
const DEFAULT_CACHE_LIMIT: usize = 1 << 20;

/// Limit on the bytes that the pool of an event loop caches: twice what an engine admits from its clients.
const EVENT_LOOP_CACHE_LIMIT: usize = 64 << 20;

/// [`BufPool::trim`] frees the buffers that were not needed for this long.
const TRIM_INTERVAL: Duration = Duration::from_secs(2);

/// A heap buffer aligned to [`ALIGN`] with a fixed capacity and a length.
pub struct Buf {
    /// Has other references only within a [`Shared`]. The count is pooled with the memory, so sharing allocates nothing.
    memory: Rc<Memory>,
    len: usize,
    cache: Option<Rc<BufCache>>,
}

impl Buf {
    /// Allocates a zeroed buffer that belongs to no pool.
    pub fn new(len: usize) -> Self {
        Self {
            memory: Memory::zeroed(len.max(1).next_multiple_of(ALIGN)),
            len,
            cache: None,
        }
    }

    /// Returns the number of bytes that the buffer can hold.
    pub fn capacity(&self) -> usize {
        self.memory.size
    }

    /// Sets the length, capped at the capacity. Bytes added by growing are initialised, but hold the buffer's
    /// previous data.
    pub fn set_len(&mut self, len: usize) {
        debug_assert!(
            len <= self.capacity(),
            "a buffer of {} cannot hold {len}",
            self.capacity()
        );
        self.len = len.min(self.capacity());
    }
}

impl Deref for Buf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: this buffer owns `memory`, all of it is initialised, and `len <= size`.
        unsafe { std::slice::from_raw_parts(self.memory.start.as_ptr(), self.len) }
    }
}

impl DerefMut for Buf {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`. A `Shared` gives out no `&mut Buf`, so `&mut self` makes the access exclusive.
        unsafe { std::slice::from_raw_parts_mut(self.memory.start.as_ptr(), self.len) }
    }
}

impl AsRef<[u8]> for Buf {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for Buf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Buf")
            .field("len", &self.len)
            .field("capacity", &self.capacity())
            .finish_non_exhaustive()
    }
}

impl Drop for Buf {
    fn drop(&mut self) {
        if let Some(cache) = self
            .cache
            .as_ref()
            .filter(|_| Rc::strong_count(&self.memory) == 1)
        {
            cache.put(&self.memory);
        }
    }
}

/// A reference-counted buffer that several operations can read at the same time. Cheap to clone.
pub struct Shared(Buf);

impl Clone for Shared {
    fn clone(&self) -> Self {
        Self(Buf {
            memory: Rc::clone(&self.0.memory),
            len: self.0.len,
            cache: self.0.cache.clone(),
        })
    }
}

impl Shared {
    /// Returns the inner buffer if this is the last reference.
    pub fn try_into_buf(self) -> Result<Buf, Self> {
        if Rc::strong_count(&self.0.memory) == 1 {
            Ok(self.0)
        } else {
            Err(self)
        }
    }
}

impl From<Buf> for Shared {
    fn from(buf: Buf) -> Self {
        Self(buf)
    }
}

impl Deref for Shared {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl AsRef<[u8]> for Shared {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Shared").field(&self.0).finish()
    }
}

/// A pool of reusable buffers. A buffer returns to its pool when it is dropped. Cheap to clone; all clones
/// share one cache.
#[derive(Clone)]
pub struct BufPool {
    cache: Rc<BufCache>,
}

impl BufPool {
    /// Creates a pool that caches at most 1 MiB of unused buffers.
    pub fn new() -> Self {
        Self::with_limit(DEFAULT_CACHE_LIMIT)
    }

    /// Creates a pool that follows the load of an event loop, which must call [`BufPool::trim`] regularly.
    /// Mapping a new buffer for each large request would cost more than encrypting it.
    pub fn for_event_loop() -> Self {
        Self::with_limit(EVENT_LOOP_CACHE_LIMIT)
    }

    /// Like [`BufPool::for_event_loop`], for buffers that go to a disk. Large ones are parts of huge pages.
    pub fn for_disk_io() -> Self {
        let pool = Self::for_event_loop();
        pool.cache.huge_pages.replace(Some(HugePages::default()));
        pool
    }

    /// Creates a pool that caches at most `bytes` of unused buffers.
    pub fn with_limit(bytes: usize) -> Self {
        Self {
            cache: Rc::new(BufCache {
                limit: bytes,
                free_lists: RefCell::new(FreeLists::default()),
                huge_pages: RefCell::new(None),
            }),
        }
    }

    /// Returns a buffer of length `len`, with its capacity rounded up to a size class. The buffer is zeroed
    /// only if it is newly allocated.
    pub fn take(&self, len: usize) -> Buf {
        let class = class_of(len);
        let memory = class.and_then(|class| self.cache.get(class)).unwrap_or_else(|| {
            let size = class.map_or_else(|| len.next_multiple_of(ALIGN), |class| ALIGN << class);
            let part = self
                .cache
                .huge_pages
                .borrow_mut()
                .as_mut()
                .and_then(|pages| pages.zeroed(size));
            part.unwrap_or_else(|| Memory::zeroed(size))
        });
        Buf {
            memory,
            len,
            cache: Some(Rc::clone(&self.cache)),
        }
    }

    /// Returns a buffer that holds a copy of `bytes`.
    pub fn copy_of(&self, bytes: &[u8]) -> Buf {
        let mut buf = self.take(bytes.len());
        buf.copy_from_slice(bytes);
        buf
    }

    /// Frees the cached buffers that the recent load did not need. `now` is from any monotonic clock. Cheap
    /// enough to call in every iteration of an event loop.
    pub fn trim(&self, now: Duration) {
        let lists = &mut *self.cache.free_lists.borrow_mut();
        if now < lists.trim_at {
            return;
        }
        lists.trim_at = now + TRIM_INTERVAL;
        for list in &mut lists.classes {
            let freed: usize = list.buffers.drain(..list.unused).map(|memory| memory.size).sum();
            lists.bytes -= freed;
            list.unused = list.buffers.len();
        }
    }

    /// Returns the number of bytes currently cached for reuse.
    pub fn cached_bytes(&self) -> usize {
        self.cache.free_lists.borrow().bytes
    }
}

impl Default for BufPool {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for BufPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BufPool")
            .field("cached_bytes", &self.cached_bytes())
            .field("limit", &self.cache.limit)
            .finish()
    }
}

/// Returns the smallest size class that holds `len` bytes, or `None` if such buffers are not cached.
fn class_of(len: usize) -> Option<usize> {
    let pages = len.max(1).div_ceil(ALIGN);
    let class = usize::try_from(pages.next_power_of_two().trailing_zeros()).ok()?;
    (class < SIZE_CLASSES).then_some(class)
}

struct BufCache {
    limit: usize,
    free_lists: RefCell<FreeLists>,
    huge_pages: RefCell<Option<HugePages>>,
}

#[derive(Default)]
struct FreeLists {
    bytes: usize,
    classes: [FreeList; SIZE_CLASSES],
    trim_at: Duration,
}

/// The cached buffers of one size class. The most recently used one is last, and is reused first.
#[derive(Default)]
struct FreeList {
    buffers: Vec<Rc<Memory>>,
    /// The number of buffers at the front that were not taken since the last trim.
    unused: usize,
}

impl BufCache {
    fn get(&self, class: usize) -> Option<Rc<Memory>> {
        let mut lists = self.free_lists.borrow_mut();
        let list = lists.classes.get_mut(class)?;
        let memory = list.buffers.pop()?;
        list.unused = list.unused.min(list.buffers.len());
        lists.bytes -= memory.size;
        Some(memory)
    }

    /// Caches the memory if that stays within the limit. The caller drops its reference next.
    fn put(&self, memory: &Rc<Memory>) {
        let mut lists = self.free_lists.borrow_mut();
        if lists.bytes + memory.size > self.limit {
            return;
        }
        let Some(list) = class_of(memory.size).and_then(|class| lists.classes.get_mut(class)) else {
            return;
        };
        let size = memory.size;
        list.buffers.push(Rc::clone(memory));
        lists.bytes += size;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_aligned_zeroed_and_reused() {
        let pool = BufPool::new();
        let mut first = pool.take(5000);
        assert_eq!((first.len(), first.capacity()), (5000, 8192));
        assert_eq!(first.as_ptr() as usize % ALIGN, 0);
        assert!(first.iter().all(|byte| *byte == 0));
        first.set_len(8192);
        first.fill(7);
        let address = first.as_ptr();
        drop(first);
        assert_eq!(pool.cached_bytes(), 8192);
        let reused = pool.take(4097);
        assert_eq!(reused.as_ptr(), address);
        assert_eq!(pool.cached_bytes(), 0);
    }

    #[test]
    fn pool_caches_at_most_its_limit() {
        let pool = BufPool::with_limit(64 << 10);
        drop((0..40).map(|_| pool.take(4096)).collect::<Vec<_>>());
        assert_eq!(pool.cached_bytes(), 64 << 10);
        drop(pool.take(1 << 20));
        assert_eq!(pool.cached_bytes(), 64 << 10);
        let large = pool.take((32 << 20) + 1);
        assert_eq!(large.capacity() % ALIGN, 0);
        assert_eq!(large.last(), Some(&0));
    }

    #[test]
    fn cache_follows_the_load() {
        let (pool, size) = (BufPool::for_event_loop(), 128 << 10);
        let mut now = Duration::ZERO;
        let mut cached_after = |in_use: usize| {
            drop((0..in_use).map(|_| pool.take(size)).collect::<Vec<_>>());
            // A second trim within the interval changes nothing.
            pool.trim(now);
            pool.trim(now + TRIM_INTERVAL / 2);
            now += TRIM_INTERVAL;
            pool.cached_bytes() / size
        };
        assert_eq!(
            [100, 100, 30, 40, 0].map(&mut cached_after),
            [100, 100, 30, 40, 0]
        );
    }

    #[test]
    fn parts_of_huge_pages_do_not_overlap_and_outlive_their_pool() {
        let pool = BufPool::for_disk_io();
        // More than the limit for huge pages, and sizes that leave gaps in them.
        let sizes = [64 << 10, 1 << 20, 4096, 2 << 20, 100 << 10, 4 << 20].repeat(12);
        let mut buffers: Vec<Buf> = sizes.into_iter().map(|size| pool.take(size)).collect();
        drop(pool);
        for (byte, buf) in (1..).zip(&mut buffers) {
            assert_eq!(
                (buf.as_ptr() as usize % ALIGN, buf[0], buf[buf.len() - 1]),
                (0, 0, 0)
            );
            buf.fill(byte);
        }
        for (byte, buf) in (1..).zip(buffers) {
            assert!(buf.chunks(ALIGN).all(|page| page[0] == byte));
        }
    }

    #[test]
    fn buffer_outlives_its_pool() {
        let pool = BufPool::new();
        let mut buf = pool.take(100);
        drop(pool);
        buf.fill(1);
        assert_eq!(buf.iter().map(|byte| usize::from(*byte)).sum::<usize>(), 100);
    }

    #[test]
    fn only_the_last_reference_unwraps_a_shared_buffer() {
        let pool = BufPool::new();
        let one = Shared::from(pool.take(10));
        let two = one.clone();
        let one = one.try_into_buf().unwrap_err();
        drop(two);
        assert_eq!(pool.cached_bytes(), 0);
        assert_eq!(one.try_into_buf().unwrap().len(), 10);
        assert_eq!(pool.cached_bytes(), 4096);
    }
}
