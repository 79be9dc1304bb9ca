/* Parses a client's StartOk, as `read_start_ok` in properties.py does, at a tenth of its cost.

   The bytes are untrusted. Malformed input is left to that function, which reports the fault.
   Every length is checked against the received bytes before anything is allocated. */

#define Py_LIMITED_API 0x030E0000 /* one build for Python 3.14 and all later ones */
#include <Python.h>
#include "_fields.h"

static PyObject *
as_bytes(Rest part)
{
    return PyBytes_FromStringAndSize((const char *)part.at, part.end - part.at);
}

/* Puts one field into `found`. */
static bool
add_field(PyObject *found, PyObject *make, Rest name, uint8_t type, Rest value)
{
    PyObject *key = as_bytes(name);
    PyObject *field = NULL;
    bool added = false;

    if (key != NULL)
        field = PyObject_CallFunction(make, "OCN", key, type, as_bytes(value));
    if (field != NULL)
        added = PyDict_SetItem(found, key, field) == 0;
    Py_XDECREF(field);
    Py_XDECREF(key);
    return added;
}

PyDoc_STRVAR(read_start_ok_doc,
"read_start_ok(payload, make, max_fields)\n"
"    -> (properties, mechanism, response, locale, fields) | None\n\n"
"The parts as bytes, and of the properties each field by its name, as `make(name, type, value)`\n"
"returns it. None if the payload is not well formed or has more fields than `max_fields`.");

static PyObject *
read_start_ok(PyObject *, PyObject *arguments)
{
    Py_ssize_t max_fields;
    PyObject *payload, *make, *found;
    Rest rest, method, properties, mechanism, response, locale, table, name, type, value;

    if (!PyArg_ParseTuple(arguments, "SOn:read_start_ok", &payload, &make, &max_fields))
        return NULL;
    rest.at = (const uint8_t *)PyBytes_AsString(payload);
    rest.end = rest.at + PyBytes_Size(payload);
    if (!take(&rest, 4, &method) || !take_text(&rest, 4, &properties)
            || !take_text(&rest, 1, &mechanism) || !take_text(&rest, 4, &response)
            || !take_text(&rest, 1, &locale) || rest.at != rest.end)
        Py_RETURN_NONE;

    found = PyDict_New();
    if (found == NULL)
        return NULL;
    for (table = properties; table.at < table.end; max_fields--) {
        if (max_fields <= 0 || !take_text(&table, 1, &name) || !take(&table, 1, &type)
                || !take_value(&table, *type.at, &value)) {
            Py_DECREF(found);
            Py_RETURN_NONE;
        }
        if (!add_field(found, make, name, *type.at, value)) {
            Py_DECREF(found);
            return NULL;
        }
    }
    return Py_BuildValue("NNNNN", as_bytes(properties), as_bytes(mechanism), as_bytes(response),
                         as_bytes(locale), found);
}

static PyMethodDef functions[] = {
    {"read_start_ok", read_start_ok, METH_VARARGS, read_start_ok_doc},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "ciphermq.proxy.amqp._handshake",
    .m_methods = functions,
};

PyMODINIT_FUNC
PyInit__handshake(void)
{
    return PyModuleDef_Init(&definition);
}
