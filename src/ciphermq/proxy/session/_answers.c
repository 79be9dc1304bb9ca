/* Answers the expected steps of a handshake: a client's protocol header and StartOk, and a
   broker's Start and Tune.

   Python prepares the answers. Unexpected input is left to Python, from the first unanswered
   byte on. */

#define Py_LIMITED_API 0x030E0000 /* one build for Python 3.14 and all later ones */
#include <Python.h>
#include <errno.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>
#include "../amqp/_fields.h"
#include "../amqp/_frames.h"

enum { START_OK = 11 };

/* The most client properties in a StartOk that this module handles. Real clients send about ten.
 * A StartOk with more is left to Python. */
enum { MAX_FIELDS = 256 };

/* The total size of all stored StartOk frames. */
static Py_ssize_t held;

typedef struct {
    PyObject_HEAD
    int file;
    Py_ssize_t max_size;
    PyObject *buffer;
    PyObject *steps;
    PyObject *otherwise;
    PyObject *start_ok;
    Py_ssize_t done;
    Py_ssize_t reads;
    Py_ssize_t bytes;
    Py_ssize_t written;
    double moved;
} Answers;

PyDoc_STRVAR(answers_doc,
"Answers(file, buffer, max_size, steps, otherwise)\n\n"
"Call it when the descriptor `file` is readable. It reads up to `max_size` bytes into the\n"
"bytearray `buffer`. Each step is a pair of expected bytes and their answer; None means a well\n"
"formed StartOk. Otherwise it calls `otherwise(at, size, unsent)`: what is in `buffer` from `at`\n"
"to `size` was not answered, and `unsent` is the rest of a partly written answer. `size` is 0\n"
"at the end of the stream, and a negative errno.");

static double
monotonic(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + (double)now.tv_nsec / 1e9;
}

static PyObject *
answers_new(PyTypeObject *type, PyObject *arguments, PyObject *)
{
    int file;
    Py_ssize_t max_size;
    PyObject *buffer, *steps, *otherwise;
    Answers *self;

    if (!PyArg_ParseTuple(arguments, "iO!nO!O:Answers", &file, &PyByteArray_Type, &buffer, &max_size,
                          &PyTuple_Type, &steps, &otherwise))
        return NULL;
    self = (Answers *)PyType_GenericAlloc(type, 0); /* zeroes the other members */
    if (self == NULL)
        return NULL;
    self->file = file;
    self->max_size = max_size;
    self->moved = monotonic();
    self->buffer = Py_NewRef(buffer);
    self->steps = Py_NewRef(steps);
    self->otherwise = Py_NewRef(otherwise);
    return (PyObject *)self;
}

static int
answers_traverse(PyObject *object, visitproc visit, void *arg)
{
    Py_VISIT(Py_TYPE(object));
    Py_VISIT(((Answers *)object)->buffer);
    Py_VISIT(((Answers *)object)->steps);
    Py_VISIT(((Answers *)object)->otherwise);
    return 0;
}

/* Replaces the stored StartOk; `frame` may be NULL. */
static void
keep(Answers *self, PyObject *frame)
{
    PyObject *former = self->start_ok;

    held += (frame == NULL ? 0 : PyBytes_Size(frame)) - (former == NULL ? 0 : PyBytes_Size(former));
    self->start_ok = frame;
    Py_XDECREF(former);
}

static int
answers_clear(PyObject *object)
{
    Py_CLEAR(((Answers *)object)->buffer);
    Py_CLEAR(((Answers *)object)->steps);
    Py_CLEAR(((Answers *)object)->otherwise);
    keep((Answers *)object, NULL);
    return 0;
}

static void
answers_dealloc(PyObject *object)
{
    PyTypeObject *type = Py_TYPE(object);

    PyObject_GC_UnTrack(object);
    answers_clear(object);
    PyObject_GC_Del(object);
    Py_DECREF(type);
}

/* Returns the length of the valid StartOk frame at the start of `data`; 0 if there is none. */
static Py_ssize_t
start_ok(const uint8_t *data, Py_ssize_t size)
{
    int64_t length = whole_frame(data, size, size, size);
    Rest rest, properties, name, type, value;

    if (length < 4 || data[0] != METHOD || data[1] || data[2]
            || big_endian(data + 7) != (CONNECTION << 16 | START_OK))
        return 0;
    rest.at = data + 11;
    rest.end = data + 7 + length;
    if (!take_text(&rest, 4, &properties) || !take_text(&rest, 1, &name)
            || !take_text(&rest, 4, &value) || !take_text(&rest, 1, &name) || rest.at != rest.end)
        return 0;
    for (int fields = 0; properties.at < properties.end; fields++)
        if (fields == MAX_FIELDS || !take_text(&properties, 1, &name) || !take(&properties, 1, &type)
                || !take_value(&properties, *type.at, &value))
            return 0;
    return (Py_ssize_t)length + OVERHEAD;
}

/* Returns how many bytes of `data` the next step answers, 0 if they are unexpected, -1 after an
   exception. `answer` is borrowed. */
static Py_ssize_t
expected(Answers *self, const char *data, Py_ssize_t size, PyObject **answer)
{
    PyObject *step, *wanted;
    char *bytes;
    Py_ssize_t length;

    if (self->done >= PyTuple_Size(self->steps) || !size)
        return 0;
    step = PyTuple_GetItem(self->steps, self->done);
    if (step == NULL || !PyArg_ParseTuple(step, "OS", &wanted, answer))
        return -1;
    if (wanted == Py_None) {
        length = start_ok((const uint8_t *)data, size);
        if (length) {
            keep(self, PyBytes_FromStringAndSize(data, length));
            if (self->start_ok == NULL)
                return -1;
        }
        return length;
    }
    if (PyBytes_AsStringAndSize(wanted, &bytes, &length) < 0)
        return -1;
    return length <= size && !memcmp(data, bytes, (size_t)length) ? length : 0;
}

static PyObject *
answers_call(PyObject *object, PyObject *, PyObject *)
{
    Answers *self = (Answers *)object;
    Py_ssize_t at = 0, size, taken, length, sent;
    PyObject *answer;
    char *data, *bytes;

    if (self->buffer == NULL || self->steps == NULL || self->otherwise == NULL)
        Py_RETURN_NONE;
    if (self->max_size < 1 || self->max_size > PyByteArray_Size(self->buffer)) {
        PyErr_SetString(PyExc_ValueError, "the buffer is smaller");
        return NULL;
    }
    data = PyByteArray_AsString(self->buffer);
    size = recv(self->file, data, (size_t)self->max_size, 0);
    if (size < 0 && (errno == EAGAIN || errno == EINTR))
        Py_RETURN_NONE;
    if (size <= 0)
        return PyObject_CallFunction(self->otherwise, "nny", (Py_ssize_t)0,
                                     size ? -(Py_ssize_t)errno : 0, "");
    self->reads++;
    self->bytes += size;
    while ((taken = expected(self, data + at, size - at, &answer)) > 0) {
        if (PyBytes_AsStringAndSize(answer, &bytes, &length) < 0)
            return NULL;
        sent = length ? send(self->file, bytes, (size_t)length, MSG_NOSIGNAL) : 0;
        if (sent < 0)
            break; /* Python will send the answer itself, and see the error */
        at += taken;
        self->done++;
        self->written += length;
        self->moved = monotonic();
        if (sent < length)
            return PyObject_CallFunction(self->otherwise, "nnN", at, size,
                                         PyBytes_FromStringAndSize(bytes + sent, length - sent));
    }
    if (taken < 0)
        return NULL;
    if (at == size)
        Py_RETURN_NONE;
    return PyObject_CallFunction(self->otherwise, "nny", at, size, "");
}

PyDoc_STRVAR(progress_doc,
"progress() -> (done, moved, reads, bytes, written, start_ok)\n\n"
"`done` counts the finished steps. `moved` is the `time.monotonic` of the last step, or of this\n"
"object's creation. `reads`, `bytes` and `written` count the traffic. `start_ok` is the whole\n"
"StartOk frame, or None if none has arrived.");

static PyObject *
answers_progress(PyObject *object, PyObject *)
{
    const Answers *self = (const Answers *)object;

    return Py_BuildValue("ndnnnO", self->done, self->moved, self->reads, self->bytes,
                         self->written, self->start_ok == NULL ? Py_None : self->start_ok);
}

static PyMethodDef methods[] = {
    {"progress", answers_progress, METH_NOARGS, progress_doc},
    {NULL, NULL, 0, NULL},
};

PyDoc_STRVAR(held_doc, "held() -> bytes of all StartOks that are kept by any `Answers`");

static PyObject *
answers_held(PyObject *, PyObject *)
{
    return PyLong_FromSsize_t(held);
}

static PyMethodDef functions[] = {
    {"held", answers_held, METH_NOARGS, held_doc},
    {NULL, NULL, 0, NULL},
};

/* Python's API needs a function pointer as `void *`, a conversion that ISO C lacks. */
#define POINTER(function) __extension__(void *)(function)

static PyType_Slot slots[] = {
    {Py_tp_doc, (void *)answers_doc},
    {Py_tp_new, POINTER(answers_new)},
    {Py_tp_traverse, POINTER(answers_traverse)},
    {Py_tp_clear, POINTER(answers_clear)},
    {Py_tp_dealloc, POINTER(answers_dealloc)},
    {Py_tp_call, POINTER(answers_call)},
    {Py_tp_methods, methods},
    {0, NULL},
};

static PyType_Spec spec = {
    .name = "ciphermq.proxy.session._answers.Answers",
    .basicsize = sizeof(Answers),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .slots = slots,
};

static int
fill(PyObject *module)
{
    PyObject *type = PyType_FromSpec(&spec);
    int added = type == NULL ? -1 : PyModule_AddObjectRef(module, "Answers", type);

    Py_XDECREF(type);
    return added;
}

static PyModuleDef_Slot module_slots[] = {
    {Py_mod_exec, POINTER(fill)},
    {0, NULL},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "ciphermq.proxy.session._answers",
    .m_methods = functions,
    .m_slots = module_slots,
};

PyMODINIT_FUNC
PyInit__answers(void)
{
    return PyModuleDef_Init(&definition);
}
