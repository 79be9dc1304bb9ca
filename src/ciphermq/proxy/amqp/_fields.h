/* Parses a method's fields. Every length is checked against the remaining bytes. */

#include <stdbool.h>
#include <stdint.h>

/* The unread bytes. */
typedef struct {
    const uint8_t *at;
    const uint8_t *end;
} Rest;

/* Consumes `size` bytes. Returns false if fewer remain. */
static inline bool
take(Rest *rest, uint32_t size, Rest *taken)
{
    if (rest->end - rest->at < (int64_t)size)
        return false;
    taken->at = rest->at;
    rest->at = taken->end = rest->at + size;
    return true;
}

/* Consumes a value with a length prefix of `width` bytes: 1 or 4. */
static inline bool
take_text(Rest *rest, uint32_t width, Rest *taken)
{
    uint32_t size = 0;

    if (!take(rest, width, taken))
        return false;
    for (const uint8_t *digit = taken->at; digit < taken->end; digit++)
        size = size << 8 | *digit;
    return take(rest, size, taken);
}

/* Consumes a field's value. The letters are those of `FIXED_FIELDS` and `LONG_FIELDS`. */
static inline bool
take_value(Rest *rest, uint8_t type, Rest *taken)
{
    switch (type) {
    case 'S': case 'x': case 'F': case 'A':
        return take_text(rest, 4, taken);
    case 'V':
        return take(rest, 0, taken);
    case 't': case 'b': case 'B':
        return take(rest, 1, taken);
    case 's': case 'U': case 'u':
        return take(rest, 2, taken);
    case 'I': case 'i': case 'f':
        return take(rest, 4, taken);
    case 'D':
        return take(rest, 5, taken);
    case 'l': case 'L': case 'd': case 'T':
        return take(rest, 8, taken);
    default:
        return false;
    }
}
