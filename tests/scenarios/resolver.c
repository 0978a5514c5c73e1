/* Loaded with LD_PRELOAD, this plays a name server that knows two names. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <string.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *port, const struct addrinfo *hints,
                struct addrinfo **found) {
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    if (name && !strcmp(name, "slow.test")) {
        usleep(1300000);
        return real("127.0.0.1", port, hints, found);
    }
    if (!name || strcmp(name, "two.test"))
        return real(name, port, hints, found);
    int error = real("127.0.0.3", port, hints, found);
    while (!error && *found)
        found = &(*found)->ai_next;
    return error ? error : real("127.0.0.2", port, hints, found);
}
