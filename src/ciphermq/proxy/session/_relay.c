/* The fast path that forwards one direction of an open session.

   A relay is the callback for a readable connection. It reads, checks that all frames are complete,
   and writes them to the other connection. It calls Python for a partial frame, a short write, a
   Close or CloseOk, and the end of the connection. */

#define Py_LIMITED_API 0x030E0000 /* one build for Python 3.14 and all later ones */
#include <Python.h>
#include <errno.h>
#include <stdbool.h>
#include <sys/socket.h>
#include "../amqp/_frames.h"

typedef struct {
    PyObject_HEAD
    int source;
    int sink;
    PyObject *buffer;
    PyObject *otherwise;
    Py_ssize_t max_size;
    long long limit;
    long long header_limit;
    long long bytes;
    long long frames;
    long long reads;
    int closing;
} Relay;

PyDoc_STRVAR(relay_doc,
"Relay(source, sink, buffer, max_size, limit, header_limit, otherwise)\n\n"
"Call it when the descriptor `source` is readable. It reads up to `max_size` bytes into the\n"
"bytearray `buffer`, and writes complete frames within the limits to the descriptor `sink`.\n"
"Otherwise it calls `otherwise(relay, size, sent)`. `size` is how much is in `buffer`, 0 at the\n"
"end of the stream, or a negative errno. `sent` is how much of that was written, or a\n"
"negative errno; None if no write was attempted.");

static PyObject *
relay_new(PyTypeObject *type, PyObject *arguments, PyObject *)
{
    int source, sink;
    Py_ssize_t max_size;
    long long limit, header_limit;
    PyObject *buffer, *otherwise;
    Relay *self;

    if (!PyArg_ParseTuple(arguments, "iiO!nLLO:Relay", &source, &sink, &PyByteArray_Type, &buffer,
                          &max_size, &limit, &header_limit, &otherwise))
        return NULL;
    if (max_size < 1 || max_size > PyByteArray_Size(buffer)) {
        PyErr_SetString(PyExc_ValueError, "the buffer is smaller");
        return NULL;
    }
    self = (Relay *)PyType_GenericAlloc(type, 0); /* zeroes the other members */
    if (self == NULL)
        return NULL;
    self->source = source;
    self->sink = sink;
    self->buffer = Py_NewRef(buffer);
    self->otherwise = Py_NewRef(otherwise);
    self->max_size = max_size;
    self->limit = limit;
    self->header_limit = header_limit;
    return (PyObject *)self;
}

static int
relay_traverse(PyObject *object, visitproc visit, void *arg)
{
    Py_VISIT(Py_TYPE(object));
    Py_VISIT(((Relay *)object)->buffer);
    Py_VISIT(((Relay *)object)->otherwise);
    return 0;
}

static int
relay_clear(PyObject *object)
{
    Py_CLEAR(((Relay *)object)->buffer);
    Py_CLEAR(((Relay *)object)->otherwise);
    return 0;
}

static void
relay_dealloc(PyObject *object)
{
    PyTypeObject *type = Py_TYPE(object);

    PyObject_GC_UnTrack(object);
    relay_clear(object);
    PyObject_GC_Del(object);
    Py_DECREF(type);
}

/* Returns whether `data` consists of whole frames. Adds their number to `frames`, and stores the
 * method number of the last Close or CloseOk in `closing`. */
static bool
is_whole(const Relay *self, const uint8_t *data, Py_ssize_t size, long long *frames, int *closing)
{
    Py_ssize_t at = 0;

    while (at < size) {
        int64_t length = whole_frame(data + at, size - at, self->limit, self->header_limit);
        if (length < 0)
            return false;
        if (closes(data + at, length))
            *closing = closes(data + at, length);
        at += (Py_ssize_t)length + OVERHEAD;
        ++*frames;
    }
    return true;
}

static PyObject *
relay_call(PyObject *object, PyObject *, PyObject *)
{
    Relay *self = (Relay *)object;
    Py_ssize_t size, sent;
    long long frames = 0;
    int closing = 0;
    char *data;

    if (self->buffer == NULL || self->otherwise == NULL)
        Py_RETURN_NONE;
    if (self->max_size > PyByteArray_Size(self->buffer)) {
        PyErr_SetString(PyExc_ValueError, "the buffer has become smaller");
        return NULL;
    }
    data = PyByteArray_AsString(self->buffer);
    size = recv(self->source, data, (size_t)self->max_size, 0);
    if (size < 0 && (errno == EAGAIN || errno == EINTR))
        Py_RETURN_NONE;
    if (size <= 0)
        return PyObject_CallFunction(self->otherwise, "OnO", self, size ? -(Py_ssize_t)errno : 0,
                                     Py_None);
    self->reads++;
    self->bytes += size;
    if (!is_whole(self, (const uint8_t *)data, size, &frames, &closing))
        return PyObject_CallFunction(self->otherwise, "OnO", self, size, Py_None);
    sent = send(self->sink, data, (size_t)size, MSG_NOSIGNAL);
    if (sent < 0 && errno == EAGAIN)
        sent = 0;
    if (sent == size) {
        self->frames += frames;
        if (!closing || self->closing) {
            self->closing = closing ? closing : self->closing;
            Py_RETURN_NONE;
        }
        self->closing = closing;
    }
    return PyObject_CallFunction(self->otherwise, "Onn", self, size,
                                 sent < 0 ? -(Py_ssize_t)errno : sent);
}

PyDoc_STRVAR(counts_doc,
"counts() -> (bytes, frames, reads, closing)\n\n"
"Returns how much the relay has read. `frames` excludes the frames left to `otherwise`.\n"
"`closing` is the method number of the last Close or CloseOk forwarded, or 0 if there was none.");

static PyObject *
relay_counts(PyObject *object, PyObject *)
{
    const Relay *self = (const Relay *)object;

    return Py_BuildValue("LLLi", self->bytes, self->frames, self->reads, self->closing);
}

static PyMethodDef methods[] = {
    {"counts", relay_counts, METH_NOARGS, counts_doc},
    {NULL, NULL, 0, NULL},
};

/* Python's API needs a function pointer as `void *`, a conversion that ISO C lacks. */
#define POINTER(function) __extension__(void *)(function)

static PyType_Slot slots[] = {
    {Py_tp_doc, (void *)relay_doc},
    {Py_tp_new, POINTER(relay_new)},
    {Py_tp_traverse, POINTER(relay_traverse)},
    {Py_tp_clear, POINTER(relay_clear)},
    {Py_tp_dealloc, POINTER(relay_dealloc)},
    {Py_tp_call, POINTER(relay_call)},
    {Py_tp_methods, methods},
    {0, NULL},
};

static PyType_Spec spec = {
    .name = "ciphermq.proxy.session._relay.Relay",
    .basicsize = sizeof(Relay),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .slots = slots,
};

static int
fill(PyObject *module)
{
    PyObject *type = PyType_FromSpec(&spec);
    int added = type == NULL ? -1 : PyModule_AddObjectRef(module, "Relay", type);

    Py_XDECREF(type);
    return added;
}

static PyModuleDef_Slot module_slots[] = {
    {Py_mod_exec, POINTER(fill)},
    {0, NULL},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "ciphermq.proxy.session._relay",
    .m_slots = module_slots,
};

PyMODINIT_FUNC
PyInit__relay(void)
{
    return PyModuleDef_Init(&definition);
}
