/* Preloaded into a process: leads its connections through a proxy, although it dials the advertised addresses.

   REDIRECTED_PORTS has pairs such as "7441:17441 7442:17442". A connection to the first port goes to the second. */

#define _GNU_SOURCE
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

static int find_port(int dialed) {
    const char *pairs = getenv("REDIRECTED_PORTS");
    int from, to, length;
    for (; pairs && sscanf(pairs, "%d:%d%n", &from, &to, &length) == 2; pairs += length)
        if (from == dialed) return to;
    return dialed;
}

int connect(int descriptor, const struct sockaddr *address, socklen_t size) {
    struct sockaddr_in6 copy; /* an IPv4 address is shorter, and has its port at the same offset */
    if ((address->sa_family != AF_INET && address->sa_family != AF_INET6) || size > sizeof copy)
        return syscall(SYS_connect, descriptor, address, size);
    memcpy(&copy, address, size);
    copy.sin6_port = htons(find_port(ntohs(copy.sin6_port)));
    return syscall(SYS_connect, descriptor, &copy, size);
}
