/* Finds AMQP frames, as `Scanner._walk` and `FrameReader.next` in frames.py do, but much faster.

   Incomplete and malformed frames are left to those Python methods. */

#define Py_LIMITED_API 0x030E0000 /* one build for Python 3.14 and all later ones */
#include <Python.h>
#include "_frames.h"

PyDoc_STRVAR(step_over_doc,
"step_over(data, at, size, limit, header_limit) -> (at, frames, closing)\n\n"
"Skips the complete frames in `data[at:size]`. Returns where the last one ends, how many\n"
"there are, and the method number of the last Close or CloseOk on channel 0, 0 without one.");

static PyObject *
step_over(PyObject *, PyObject *arguments)
{
    Py_buffer buffer;
    Py_ssize_t at, size, frames = 0;
    long long limit, header_limit;
    int64_t length;
    int closing = 0;

    if (!PyArg_ParseTuple(arguments, "y*nnLL:step_over", &buffer, &at, &size, &limit,
                          &header_limit))
        return NULL;
    if (at < 0 || at > size || size > buffer.len) {
        PyBuffer_Release(&buffer);
        PyErr_SetString(PyExc_ValueError, "not within the data");
        return NULL;
    }
    for (;;) {
        const uint8_t *frame = (const uint8_t *)buffer.buf + at;

        length = whole_frame(frame, size - at, limit, header_limit);
        if (length < 0)
            break;
        closing = closes(frame, length) ? closes(frame, length) : closing;
        at += (Py_ssize_t)length + OVERHEAD;
        frames++;
    }
    PyBuffer_Release(&buffer);
    return Py_BuildValue("nni", at, frames, closing);
}

/* Removes and returns the first `size` bytes of a bytearray. */
static PyObject *
take(PyObject *held, Py_ssize_t size)
{
    PyObject *taken = PyBytes_FromStringAndSize(PyByteArray_AsString(held), size);

    if (taken != NULL && PySequence_DelSlice(held, 0, size) < 0)
        Py_CLEAR(taken);
    return taken;
}

PyDoc_STRVAR(next_frame_doc,
"next_frame(held, limit) -> (type, channel, frame) | None\n\n"
"Removes and returns the first frame of the bytearray `held`; None if it is incomplete.");

static PyObject *
next_frame(PyObject *, PyObject *arguments)
{
    PyObject *held, *frame;
    const uint8_t *data;
    long long limit;
    int64_t length;
    int type, channel;

    if (!PyArg_ParseTuple(arguments, "O!L:next_frame", &PyByteArray_Type, &held, &limit))
        return NULL;
    data = (const uint8_t *)PyByteArray_AsString(held);
    length = whole_frame(data, PyByteArray_Size(held), limit, limit);
    if (length < 0)
        Py_RETURN_NONE;
    type = data[0];
    channel = data[1] << 8 | data[2];
    frame = take(held, (Py_ssize_t)length + OVERHEAD);
    return frame == NULL ? NULL : Py_BuildValue("iiN", type, channel, frame);
}

PyDoc_STRVAR(next_method_doc,
"next_method(held, limit, allowed) -> (value, frame) | None\n\n"
"Removes and returns the first frame of the bytearray `held`, if it is a method on\n"
"channel 0 whose class and method number, as four bytes, are a key of `allowed`: with the value\n"
"of that key.");

static PyObject *
next_method(PyObject *, PyObject *arguments)
{
    PyObject *held, *allowed, *key, *value, *frame;
    const uint8_t *data;
    long long limit;
    int64_t length;

    if (!PyArg_ParseTuple(arguments, "O!LO!:next_method", &PyByteArray_Type, &held, &limit,
                          &PyDict_Type, &allowed))
        return NULL;
    data = (const uint8_t *)PyByteArray_AsString(held);
    length = whole_frame(data, PyByteArray_Size(held), limit, limit);
    if (length < 4 || data[0] != METHOD || data[1] || data[2])
        Py_RETURN_NONE;
    key = PyBytes_FromStringAndSize((const char *)data + 7, 4);
    if (key == NULL)
        return NULL;
    value = PyDict_GetItemWithError(allowed, key);
    Py_DECREF(key);
    if (value == NULL) {
        if (PyErr_Occurred())
            return NULL;
        Py_RETURN_NONE;
    }
    frame = take(held, (Py_ssize_t)length + OVERHEAD);
    return frame == NULL ? NULL : Py_BuildValue("ON", value, frame);
}

static PyMethodDef functions[] = {
    {"next_frame", next_frame, METH_VARARGS, next_frame_doc},
    {"next_method", next_method, METH_VARARGS, next_method_doc},
    {"step_over", step_over, METH_VARARGS, step_over_doc},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "ciphermq.proxy.amqp._frames",
    .m_methods = functions,
};

PyMODINIT_FUNC
PyInit__frames(void)
{
    return PyModuleDef_Init(&definition);
}
