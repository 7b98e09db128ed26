#include "lzf.h"

#include <string.h>

enum { LITERAL_BYTES_MAX = 32, LONG_REFERENCE_BYTES = 9 };

int64_t decode_lzf(const uint8_t *input, size_t input_size, size_t end, uint8_t *output, size_t capacity,
                   size_t *used) {
    size_t at = 0, written = *used;
    while (at < end && at < input_size) {
        size_t control = input[at++];
        if (control < LITERAL_BYTES_MAX) {
            if (control >= input_size - at || control >= capacity - written)
                return -1;
            memcpy(output + written, input + at, control + 1);
            at += control + 1;
            written += control + 1;
            continue;
        }
        size_t count = (control >> 5) + 2;
        if (count == LONG_REFERENCE_BYTES && at < input_size)
            count += input[at++];
        if (at == input_size)
            return -1;
        size_t distance = ((control & 31) << 8 | input[at++]) + 1;
        if (distance > written || count > capacity - written)
            return -1;
        for (; count; count--, written++) /* a reference may overlap its own output */
            output[written] = output[written - distance];
    }
    *used = written;
    return (int64_t)at;
}
