/* Stands in for pcsc-lite below OpenSC, which loads it as its `provider_library`.
 *
 * Each Unix socket in the directory $SIMULATED_READERS is a USB reader with a built-in card, as a
 * Nitrokey is. A card handle is a connection to that socket. Each packet is an APDU, or one letter:
 * B and E begin and end a transaction, and S asks whether the card is still there. nitrokey.py is
 * the other end. It closes all connections when the device is unplugged.
 */
#include <dirent.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

/* These types and numbers are pcsc-lite's ABI on Linux. */
typedef unsigned long DWORD;
typedef struct {
    const char *reader;
    void *user_data;
    DWORD current_state, event_state, atr_length;
    unsigned char atr[33];
} ReaderState;

#define SUCCESS 0L
#define E_UNKNOWN_READER 0x80100009L
#define E_TIMEOUT 0x8010000AL
#define E_READER_UNAVAILABLE 0x80100017L
#define E_UNSUPPORTED_FEATURE 0x8010001FL
#define E_NO_READERS_AVAILABLE 0x8010002EL
#define STATE_CHANGED 0x02UL
#define STATE_PRESENT 0x20UL
#define PROTOCOL_T1 2

/* The answer to reset by which OpenSC recognises a SmartCard-HSM. */
static const unsigned char ATR[] = {
    0x3B, 0xFE, 0x18, 0x00, 0x00, 0x81, 0x31, 0xFE, 0x45, 0x80, 0x31, 0x81,
    0x54, 0x48, 0x53, 0x4D, 0x31, 0x73, 0x80, 0x21, 0x40, 0x81, 0x07, 0xFA,
};

static const char *directory(void) {
    const char *path = getenv("SIMULATED_READERS");
    return path ? path : "/nonexistent";
}

static struct sockaddr_un address_of(const char *reader) {
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    snprintf(address.sun_path, sizeof address.sun_path, "%s/%s", directory(), reader);
    return address;
}

static long exchange(long card, const void *request, DWORD size, void *reply, DWORD *reply_size) {
    if (card <= 0 || send(card, request, size, MSG_NOSIGNAL) < 0) return E_READER_UNAVAILABLE;
    ssize_t received = recv(card, reply, *reply_size, 0);
    if (received <= 0) return E_READER_UNAVAILABLE;
    *reply_size = received;
    return SUCCESS;
}

static long request(long card, char letter) {
    char reply;
    DWORD size = 1;
    return exchange(card, &letter, 1, &reply, &size);
}

long SCardEstablishContext(DWORD scope, const void *unused, const void *unused2, long *context) {
    *context = 1;
    return SUCCESS;
}

long SCardReleaseContext(long context) { return SUCCESS; }

long SCardCancel(long context) { return SUCCESS; }

/* Writes the names one after the other, with an empty name at the end. */
long SCardListReaders(long context, const char *groups, char *names, DWORD *size) {
    DIR *readers = opendir(directory());
    DWORD used = 0;
    for (struct dirent *entry; readers && (entry = readdir(readers));) {
        DWORD length = strlen(entry->d_name) + 1;
        if (entry->d_name[0] == '.' || (names && used + length >= *size)) continue;
        if (names) memcpy(names + used, entry->d_name, length);
        used += length;
    }
    if (readers) closedir(readers);
    if (!used) return E_NO_READERS_AVAILABLE;
    if (names) names[used] = '\0';
    *size = used + 1;
    return SUCCESS;
}

long SCardGetStatusChange(long context, DWORD timeout, ReaderState *states, DWORD count) {
    long result = E_TIMEOUT;
    for (DWORD i = 0; i < count; i++) {
        ReaderState *state = &states[i];
        struct sockaddr_un address = address_of(state->reader);
        if (access(address.sun_path, F_OK)) return E_UNKNOWN_READER;
        state->event_state = STATE_PRESENT;
        state->atr_length = sizeof ATR;
        memcpy(state->atr, ATR, sizeof ATR);
        if (!(state->current_state & STATE_PRESENT)) {
            state->event_state |= STATE_CHANGED;
            result = SUCCESS;
        }
    }
    return result;
}

long SCardConnect(long context, const char *reader, DWORD sharing, DWORD protocols, long *card,
                  DWORD *protocol) {
    struct sockaddr_un address = address_of(reader);
    int connection = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0);
    if (connect(connection, (struct sockaddr *)&address, sizeof address)) {
        close(connection);
        return E_UNKNOWN_READER;
    }
    *card = connection;
    *protocol = PROTOCOL_T1;
    return SUCCESS;
}

long SCardReconnect(long card, DWORD sharing, DWORD protocols, DWORD action, DWORD *protocol) {
    *protocol = PROTOCOL_T1;
    return request(card, 'S');
}

/* The descriptor stays open, so that a handle which OpenSC still holds never names another file. */
long SCardDisconnect(long card, DWORD action) {
    if (card > 0) shutdown(card, SHUT_RDWR);
    return SUCCESS;
}

long SCardStatus(long card, char *reader, DWORD *reader_size, DWORD *state, DWORD *protocol,
                 unsigned char *atr, DWORD *atr_length) {
    return request(card, 'S');
}

long SCardBeginTransaction(long card) { return request(card, 'B'); }

long SCardEndTransaction(long card, DWORD action) { return request(card, 'E'); }

long SCardTransmit(long card, const void *send_header, const unsigned char *command, DWORD size,
                   void *receive_header, unsigned char *response, DWORD *response_size) {
    return exchange(card, command, size, response, response_size);
}

/* The reader has no PIN pad and no other features. */
long SCardControl(long card, DWORD code, const void *request, DWORD size, void *reply,
                  DWORD reply_size, DWORD *returned) {
    return E_UNSUPPORTED_FEATURE;
}

long SCardGetAttrib(long card, DWORD attribute, unsigned char *value, DWORD *size) {
    return E_UNSUPPORTED_FEATURE;
}
