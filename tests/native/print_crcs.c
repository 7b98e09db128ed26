/* Prints the CRC32C of each suffix of its input, computed in two calls. test_crc_on_arm.py builds it.
 *
 * With an argument, the processor reports no CRC instructions. Only then is the table filled, so without an
 * argument the results are right only if the instructions are used. */

#include "messages.h"

#include <stdio.h>

static bool hides_instructions;

unsigned long __real_getauxval(unsigned long type);

unsigned long __wrap_getauxval(unsigned long type) { return hides_instructions ? 0 : __real_getauxval(type); }

static void fill_table(void) {
    for (uint32_t byte = 0; byte < 256; byte++) {
        uint32_t crc = byte;
        for (int bit = 0; bit < 8; bit++)
            crc = crc >> 1 ^ (crc & 1 ? 0x82F63B78 : 0);
        crc_of_byte[byte] = crc;
    }
}

int main(int argc, char **argv) {
    static char data[4096];
    size_t size = fread(data, 1, sizeof data, stdin);
    hides_instructions = argc > 1 && argv[1] != NULL;
    if (hides_instructions)
        fill_table();
    for (size_t start = 0; start <= size; start++) {
        size_t middle = start + (size - start) / 3;
        printf("%u\n", crc32c(crc32c(0, data + start, middle - start), data + middle, size - middle));
    }
    return 0;
}
