/* The decoding of LZF, the compression of strings in RDB files. cluster/rdb/encoding.py is the specification.
 */

#pragma once

#include <stddef.h>
#include <stdint.h>

/* Decode the items of `input` that begin before `end`, and append their text to the `*used` bytes of
   `output`. Returns the position of the next item, or -1 if an item is damaged or does not fit. */
int64_t decode_lzf(const uint8_t *input, size_t input_size, size_t end, uint8_t *output, size_t capacity,
                   size_t *used);
