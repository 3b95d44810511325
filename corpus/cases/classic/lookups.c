/* Looks up random records in a mapped file. */
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

__attribute__((noinline)) int look_up(const char *records, long size) {
    return records[random() % size];
}

int main(int argc, char **argv) {
    int file = open(argv[1], O_RDONLY);
    long size = lseek(file, 0, SEEK_END), sum = 0;
    fdatasync(file);
    posix_fadvise(file, 0, 0, POSIX_FADV_DONTNEED);
    char *records = mmap(NULL, size, PROT_READ, MAP_SHARED, file, 0);
    madvise(records, size, MADV_RANDOM);
    for (long n = 0; n < 10000000; n++) sum += look_up(records, size);
    printf("%ld\n", sum);
}
