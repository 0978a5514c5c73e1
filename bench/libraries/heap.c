/* Loaded with LD_PRELOAD, this library appends a line to the file HEAP_LOG every second. The line
   has the bytes that the process has allocated and not freed, and the bytes of a planted leak.

   If HEAP_LEAK is set, the library leaks 288 bytes per second, or just below 1 MiB per hour. */

#include <fcntl.h>
#include <malloc.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

/* With glibc's header, such an allocation takes 288 bytes. */
#define LEAKED_BYTES 280

static int log_file;
static int has_leak;
/* Keeps the compiler from removing the allocation. */
static void *volatile leaked;

static void *report(void *unused) {
    for (size_t planted = 0;; sleep(1)) {
        if (has_leak) {
            leaked = malloc(LEAKED_BYTES);
            planted += malloc_usable_size(leaked) + sizeof(size_t);
        }
        struct mallinfo2 heap = mallinfo2();
        dprintf(log_file, "%zu %zu\n", heap.uordblks + heap.hblkhd, planted);
    }
    return unused;
}

__attribute__((constructor)) static void start(void) {
    log_file = open(getenv("HEAP_LOG"), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    has_leak = getenv("HEAP_LEAK") != NULL;
    /* Child processes must not write to the same file. */
    unsetenv("LD_PRELOAD");
    pthread_t thread;
    if (log_file < 0 || pthread_create(&thread, NULL, report, NULL))
        abort();
}
