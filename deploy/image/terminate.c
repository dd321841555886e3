/* Ends every small allocation of NFS-Ganesha with a zero byte.
 *
 * Ganesha 9 parses a numeric owner or group where it lies in the request, as if a zero followed. An ID of 4 or 8 digits
 * has no padding, so the parser reads past the buffer. `chown 1000:1000` then fails or sets another ID, depending on
 * what the heap held before. */
#include <stdlib.h>

/* Lists of attributes are far smaller, and buffers for I/O are not worth clearing. */
#define MAX_CLEARED_BYTES 2048

void *__libc_malloc(size_t size);

void *malloc(size_t size)
{
    return size <= MAX_CLEARED_BYTES ? calloc(1, size + 1) : __libc_malloc(size);
}
