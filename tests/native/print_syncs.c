/* Makes two durable writes to the file in the first argument, and prints the system calls and the results.
 * test_durable_writes.py builds it. The other arguments are the errno of pwritev2 and that of fdatasync. */

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>

#include "system.h"

static int write_error, sync_error;

ssize_t __wrap_pwritev2(void) {
    puts("pwritev2");
    errno = write_error;
    return -1;
}

int __wrap_fdatasync(void) {
    puts("fdatasync");
    errno = sync_error;
    return sync_error == 0 ? 0 : -1;
}

int main(int argc, char **argv) {
    if (argc != 4)
        return 2;
    int file = open(argv[1], O_WRONLY | O_CREAT, 0600);
    write_error = atoi(argv[2]);
    sync_error = atoi(argv[3]);
    printf("%zd\n", write_at(file, "one", 3, 0, true));
    printf("%zd\n", write_at(file, "two", 3, 3, true));
    return 0;
}
