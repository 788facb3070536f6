/* Encrypts and decrypts the records of an established TLS session by calling libssl directly (see direct.py).

   The GIL is held throughout, and no Python code runs, so the BIO's callbacks may use Python objects. */

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <dlfcn.h>
#include <stdbool.h>

/* The part of OpenSSL 3's public interface that is used here. Declaring it spares an install the OpenSSL headers. */
typedef struct ssl_st SSL;
typedef struct bio_st BIO;
typedef struct bio_method_st BIO_METHOD;

#define BIO_CTRL_FLUSH 11
#define BIO_FLAGS_RETRY_READ (0x01 | 0x08)
#define BIO_TYPE_SOURCE_SINK 0x0400
#define SSL_CTRL_CLEAR_MODE 78
#define SSL_ERROR_ZERO_RETURN 6
#define SSL_MODE_RELEASE_BUFFERS 0x10

#define OPENSSL_FUNCTIONS(X)                                                                  \
    X(int, SSL_read_ex, (SSL *, void *, size_t, size_t *))                                    \
    X(int, SSL_write_ex, (SSL *, const void *, size_t, size_t *))                             \
    X(void *, BIO_get_data, (BIO *))                                                          \
    X(void, BIO_set_data, (BIO *, void *))                                                    \
    X(void, BIO_set_flags, (BIO *, int))                                                      \
    X(void, BIO_set_init, (BIO *, int))                                                       \
    X(BIO *, BIO_new, (const BIO_METHOD *))                                                   \
    X(BIO_METHOD *, BIO_meth_new, (int, const char *))                                        \
    X(int, BIO_meth_set_ctrl, (BIO_METHOD *, long (*)(BIO *, int, long, void *)))             \
    X(int, BIO_meth_set_read_ex, (BIO_METHOD *, int (*)(BIO *, char *, size_t, size_t *)))    \
    X(int, BIO_meth_set_write_ex, (BIO_METHOD *, int (*)(BIO *, const char *, size_t, size_t *))) \
    X(void, ERR_clear_error, (void))                                                          \
    X(unsigned long, ERR_peek_last_error, (void))                                             \
    X(const char *, ERR_reason_error_string, (unsigned long))                                 \
    X(unsigned long, OpenSSL_version_num, (void))                                             \
    X(long, SSL_ctrl, (SSL *, int, long, void *))                                             \
    X(int, SSL_get_error, (const SSL *, int))                                                 \
    X(void *, SSL_get_ex_data, (const SSL *, int))                                            \
    X(void, SSL_set_bio, (SSL *, BIO *, BIO *))                                               \
    X(int, SSL_shutdown, (SSL *))

#define DECLARE(result, name, parameters) static result(*name) parameters;
OPENSSL_FUNCTIONS(DECLARE)

#define RECORD_BYTES (16 << 10)
/* A result keeps this many unused bytes rather than being reallocated. That covers the overhead of one record. */
#define SLACK_BYTES_MAX 32

/* The first fields of `_ssl._SSLSocket`. They are private, so `attach` checks them before it relies on them. */
typedef struct {
    PyObject_HEAD
    PyObject *socket;
    SSL *ssl;
    PyObject *context;
} SslSocket;

typedef struct {
    PyObject_HEAD
    SSL *ssl;
    /* The received bytes that OpenSSL has not read. There are none between calls. */
    const char *input;
    size_t input_bytes;
    /* Whether OpenSSL's last read found no input, so that it may hold the beginning of a record. */
    bool needs_input;
    /* The bytes that OpenSSL has written and no call has returned, or NULL. */
    PyObject *output;
    /* Owns `ssl`, which owns `bio`. */
    PyObject *owner;
    BIO *bio;
} RecordLayer;

/* NULL until `load` has succeeded. */
static BIO_METHOD *bio_method;

/* --- the BIO. Its data is the record layer, or NULL once that is freed. */

static int bio_read(BIO *bio, char *into, size_t size, size_t *count) {
    RecordLayer *self = BIO_get_data(bio);
    *count = 0;
    if (self == NULL)
        return 0;
    self->needs_input = self->input_bytes == 0;
    if (self->needs_input)
        return 0;
    *count = Py_MIN(size, self->input_bytes);
    memcpy(into, self->input, *count);
    self->input += *count;
    self->input_bytes -= *count;
    return 1;
}

static int bio_write(BIO *bio, const char *data, size_t size, size_t *count) {
    RecordLayer *self = BIO_get_data(bio);
    *count = 0;
    PyObject *written = self == NULL ? NULL : PyBytes_FromStringAndSize(data, (Py_ssize_t)size);
    if (written == NULL)
        return 0;
    if (self->output == NULL)
        self->output = written;
    else
        PyBytes_ConcatAndDel(&self->output, written);
    if (self->output == NULL)
        return 0;
    *count = size;
    return 1;
}

static long bio_control(BIO *bio, int command, long number, void *pointer) { return command == BIO_CTRL_FLUSH; }

/* --- the methods */

/* Raise the error of the OpenSSL call that has just failed, unless a callback has raised MemoryError. */
static PyObject *fail(void) {
    const char *reason = ERR_reason_error_string(ERR_peek_last_error());
    ERR_clear_error();
    if (!PyErr_Occurred())
        PyErr_SetString(PyExc_ConnectionError, reason == NULL ? "unknown error" : reason);
    return NULL;
}

static PyObject *take_output(RecordLayer *self) {
    PyObject *output = self->output;
    self->output = NULL;
    return output != NULL ? output : PyBytes_FromStringAndSize(NULL, 0);
}

static PyObject *encrypt_bytes(RecordLayer *self, const char *data, size_t size) {
    for (size_t done = 0, count; done < size; done += count)
        if (!SSL_write_ex(self->ssl, data + done, size - done, &count))
            return fail();
    return take_output(self);
}

static PyObject *layer_seal(RecordLayer *self, PyObject *data) {
    if (PyBytes_CheckExact(data))
        return encrypt_bytes(self, PyBytes_AS_STRING(data), (size_t)PyBytes_GET_SIZE(data));
    Py_buffer view;
    if (PyObject_GetBuffer(data, &view, PyBUF_SIMPLE) < 0)
        return NULL;
    PyObject *sealed = encrypt_bytes(self, view.buf, (size_t)view.len);
    PyBuffer_Release(&view);
    return sealed;
}

/* Shorten `bytes`, which is new, to `size`. Consumes the reference. */
static PyObject *shortened(PyObject *bytes, Py_ssize_t size) {
    if (size == 0 || PyBytes_GET_SIZE(bytes) - size > SLACK_BYTES_MAX)
        return _PyBytes_Resize(&bytes, size) < 0 ? NULL : bytes;
    Py_SET_SIZE(bytes, size);
    PyBytes_AS_STRING(bytes)[size] = 0;
    return bytes;
}

/* Raise the exception for a read that failed although it had input. Consumes the reference to `plaintext`. */
static PyObject *end_reading(RecordLayer *self, PyObject *plaintext) {
    if (plaintext != NULL && SSL_get_error(self->ssl, 0) == SSL_ERROR_ZERO_RETURN)
        PyErr_SetObject(PyExc_EOFError, plaintext);
    Py_XDECREF(plaintext);
    return fail();
}

static PyObject *layer_open(RecordLayer *self, PyObject *data) {
    if (!PyBytes_Check(data))
        return PyErr_Format(PyExc_TypeError, "open takes bytes, not %s", Py_TYPE(data)->tp_name);
    /* A record is longer than its plaintext, so each read has room for a whole record and leaves nothing behind. */
    size_t capacity = (size_t)PyBytes_GET_SIZE(data) + (self->needs_input ? RECORD_BYTES : 0), size = 0, count;
    PyObject *plaintext = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)capacity);
    if (plaintext == NULL)
        return NULL;
    self->input = PyBytes_AS_STRING(data);
    self->input_bytes = (size_t)PyBytes_GET_SIZE(data);
    while (self->input_bytes > 0) {
        self->needs_input = false;
        if (SSL_read_ex(self->ssl, PyBytes_AS_STRING(plaintext) + size, capacity - size, &count)) {
            size += count;
        } else if (!self->needs_input) {
            self->input_bytes = 0;
            return end_reading(self, shortened(plaintext, (Py_ssize_t)size));
        }
    }
    return shortened(plaintext, (Py_ssize_t)size);
}

static PyObject *layer_close(RecordLayer *self, PyObject *unused) {
    /* This fails after a fatal error, whose alert is already in the output. */
    if (SSL_shutdown(self->ssl) < 0)
        ERR_clear_error();
    return PyErr_Occurred() ? NULL : take_output(self);
}

static void layer_free(RecordLayer *self) {
    if (self->bio != NULL)
        BIO_set_data(self->bio, NULL);
    Py_XDECREF(self->output);
    Py_XDECREF(self->owner);
    Py_TYPE(self)->tp_free(self);
}

static PyMethodDef layer_methods[] = {
    {"seal", (PyCFunction)layer_seal, METH_O, NULL},
    {"open", (PyCFunction)layer_open, METH_O, NULL},
    {"close", (PyCFunction)layer_close, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyTypeObject layer_type = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "shardraft.tls.record_layer.RecordLayer",
    .tp_basicsize = sizeof(RecordLayer),
    .tp_dealloc = (destructor)layer_free,
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_methods = layer_methods,
};

/* --- the module's functions */

static bool find_functions(void *library) {
#define FIND(result, name, parameters)         \
    if ((name = dlsym(library, #name)) == NULL) \
        return false;
    OPENSSL_FUNCTIONS(FIND)
    return true;
}

static PyObject *load(PyObject *module, PyObject *args) {
    const char *path;
    unsigned long version;
    if (!PyArg_ParseTuple(args, "yk", &path, &version))
        return NULL;
    if (bio_method != NULL)
        Py_RETURN_TRUE;
    /* Searching a module's handle also searches its dependencies, so this finds the libssl that the module uses. */
    void *library = dlopen(path, RTLD_NOW | RTLD_NOLOAD);
    if (library == NULL || !find_functions(library) || OpenSSL_version_num() != version)
        Py_RETURN_FALSE;
    BIO_METHOD *method = BIO_meth_new(BIO_TYPE_SOURCE_SINK, "shardraft");
    if (method == NULL)
        return PyErr_NoMemory();
    BIO_meth_set_read_ex(method, bio_read);
    BIO_meth_set_write_ex(method, bio_write);
    BIO_meth_set_ctrl(method, bio_control);
    bio_method = method;
    Py_RETURN_TRUE;
}

/* Return the `SSL` of `owner`, or NULL if `owner` is not laid out as expected. The `ssl` module stores `owner` as the
   application data of its `SSL`. That pointer is followed only after the fields on both sides of it have matched. */
static SSL *ssl_of(PyObject *owner, PyObject *context) {
    PyTypeObject *type = Py_TYPE(owner);
    if (strcmp(type->tp_name, "_ssl._SSLSocket") != 0 || (size_t)type->tp_basicsize < sizeof(SslSocket))
        return NULL;
    SslSocket *fields = (SslSocket *)owner;
    if (fields->socket != NULL || fields->context != context || fields->ssl == NULL)
        return NULL;
    return SSL_get_ex_data(fields->ssl, 0) == owner ? fields->ssl : NULL;
}

static PyObject *attach(PyObject *module, PyObject *args) {
    PyObject *owner, *context, *output;
    if (!PyArg_ParseTuple(args, "OOS", &owner, &context, &output))
        return NULL;
    SSL *ssl = bio_method == NULL ? NULL : ssl_of(owner, context);
    if (ssl == NULL)
        Py_RETURN_NONE;
    RecordLayer *self = (RecordLayer *)PyType_GenericAlloc(&layer_type, 0);
    if (self == NULL)
        return NULL;
    if ((self->bio = BIO_new(bio_method)) == NULL) {
        Py_DECREF(self);
        ERR_clear_error();
        return PyErr_NoMemory();
    }
    self->ssl = ssl;
    self->owner = Py_NewRef(owner);
    self->output = Py_NewRef(output);
    self->needs_input = true;
    BIO_set_data(self->bio, self);
    /* OpenSSL looks at these flags only after a failure. A read fails only for lack of input. */
    BIO_set_flags(self->bio, BIO_FLAGS_RETRY_READ);
    BIO_set_init(self->bio, 1);
    SSL_set_bio(ssl, self->bio, self->bio);
    /* The `ssl` module makes OpenSSL allocate and free a buffer for every record. */
    SSL_ctrl(ssl, SSL_CTRL_CLEAR_MODE, SSL_MODE_RELEASE_BUFFERS, NULL);
    return (PyObject *)self;
}

static PyMethodDef functions[] = {
    {"load", load, METH_VARARGS, NULL},
    {"attach", attach, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT,
    .m_name = "shardraft.tls.record_layer",
    .m_size = 0,
    .m_methods = functions,
};

PyMODINIT_FUNC PyInit_record_layer(void) { return PyType_Ready(&layer_type) < 0 ? NULL : PyModuleDef_Init(&module); }
