/* The part of cuDNN that lays out recurrent weights: all matrices, and then all biases. */
#include "macros.h"

enum { LSTM = 2, GRU = 3 };
enum { FLOAT = 0, DOUBLE = 1 };
typedef struct { long gates, directions, item_bytes, inputs, hidden, layers; } Rnn;
typedef struct { int rows, columns; } Shape;

CREATE_HANDLE(cudnnCreate)
CREATE_HANDLE(cudnnCreateTensorDescriptor)
CREATE_HANDLE(cudnnCreateRNNDescriptor)
CREATE_HANDLE(cudnnCreateDropoutDescriptor)
CREATE_HANDLE(cudnnCreateFilterDescriptor)
DO_NOTHING(cudnnSetStream)
DO_NOTHING(cudnnSetTensorNdDescriptor)
DO_NOTHING(cudnnSetFilterNdDescriptor)
DO_NOTHING(cudnnSetDropoutDescriptor)
DO_NOTHING(cudnnDestroy)
DO_NOTHING(cudnnDestroyTensorDescriptor)
DO_NOTHING(cudnnDestroyRNNDescriptor)
DO_NOTHING(cudnnDestroyDropoutDescriptor)
DO_NOTHING(cudnnDestroyFilterDescriptor)
int cudnnDropoutGetStatesSize(void *handle, size_t *size) { *size = 8; return 0; }

int cudnnSetRNNDescriptor_v8(Rnn *rnn, int algorithm, int cell, int bias, int is_bidirectional,
                             int input_mode, int type, int precision, int math, int inputs,
                             int hidden, int projection, int layers) {
    rnn->gates = cell == LSTM ? 4 : cell == GRU ? 3 : 1;
    rnn->directions = 1 + is_bidirectional;
    rnn->item_bytes = type == FLOAT ? 4 : type == DOUBLE ? 8 : 2;
    rnn->inputs = inputs;
    rnn->hidden = hidden;
    rnn->layers = layers;
    return 0;
}

/* Each direction of a layer has an input matrix per gate, and then a recurrent matrix per gate. */
static long count_matrices(Rnn *rnn) { return 2 * rnn->gates * rnn->layers * rnn->directions; }

static long count_columns(Rnn *rnn, int index) {
    int is_recurrent = index % (2 * rnn->gates) >= rnn->gates;
    int is_first_layer = index / (2 * rnn->gates) < rnn->directions;
    if (is_recurrent) return rnn->hidden;
    return is_first_layer ? rnn->inputs : rnn->hidden * rnn->directions;
}

static long find_matrix_offset(Rnn *rnn, int index) {
    long columns = 0;
    for (int i = 0; i < index; i++) columns += count_columns(rnn, i);
    return columns * rnn->hidden * rnn->item_bytes;
}

static long find_bias_offset(Rnn *rnn, int index) {
    return find_matrix_offset(rnn, count_matrices(rnn)) + index * rnn->hidden * rnn->item_bytes;
}

int cudnnGetRNNWeightSpaceSize(void *handle, Rnn *rnn, size_t *size) {
    *size = find_bias_offset(rnn, count_matrices(rnn));
    return 0;
}

int cudnnGetRNNWeightParams(void *handle, Rnn *rnn, int layer, size_t size, char *space, int part,
                            Shape *matrix_shape, char **matrix, Shape *bias_shape, char **bias) {
    int index = 2 * rnn->gates * layer + part;
    if (matrix_shape) *matrix_shape = (Shape){rnn->hidden, count_columns(rnn, index)};
    if (bias_shape) *bias_shape = (Shape){rnn->hidden, 1};
    if (matrix) *matrix = space + find_matrix_offset(rnn, index);
    if (bias) *bias = space + find_bias_offset(rnn, index);
    return 0;
}

int cudnnGetTensorNdDescriptor(Shape *shape, int max_dims, int *type, int *num_dims, int *dims) {
    *num_dims = 3;
    dims[0] = 1;
    dims[1] = shape->rows;
    dims[2] = shape->columns;
    return 0;
}
