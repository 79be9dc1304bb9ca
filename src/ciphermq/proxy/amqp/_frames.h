/* The AMQP frame format, shared by the C modules. */

#include <stdint.h>

/* A frame is   u8 type | u16 channel | u32 length | `length` bytes | u8 END   */
enum { METHOD = 1, HEADER = 2, BODY = 3, HEARTBEAT = 8, END = 0xCE, OVERHEAD = 8 };

enum { CONNECTION = 10, CLOSE = 50, CLOSE_OK = 51 };

static inline uint32_t
big_endian(const uint8_t *at)
{
    return (uint32_t)at[0] << 24 | (uint32_t)at[1] << 16 | (uint32_t)at[2] << 8 | at[3];
}

/* Returns the payload length of the frame that begins here; -1 if it is incomplete or invalid. */
static inline int64_t
whole_frame(const uint8_t *frame, int64_t size, int64_t limit, int64_t header_limit)
{
    int64_t length;

    if (size < OVERHEAD)
        return -1;
    if (frame[0] != METHOD && frame[0] != HEADER && frame[0] != BODY && frame[0] != HEARTBEAT)
        return -1;
    length = big_endian(frame + 3);
    if (length > (frame[0] == HEADER ? header_limit : limit) || length > size - OVERHEAD)
        return -1;
    return frame[length + OVERHEAD - 1] == END ? length : -1;
}

/* Returns CLOSE or CLOSE_OK if this complete frame is that method on channel 0, else 0. */
static inline int
closes(const uint8_t *frame, int64_t length)
{
    uint32_t method;

    if (frame[0] != METHOD || frame[1] || frame[2] || length < 4)
        return 0;
    method = big_endian(frame + 7);
    if (method == (CONNECTION << 16 | CLOSE) || method == (CONNECTION << 16 | CLOSE_OK))
        return method & 0xFFFF;
    return 0;
}
