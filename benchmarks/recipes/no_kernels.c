// Preloaded before the simulated GPUs, this turns kernels, copies, cuBLAS, cuDNN and NCCL into counters. Device memory is
// never touched, so it takes no host memory, and every value reads as 0.
#include <stdlib.h>
#include <string.h>

long launches, sent_bytes;
long next_group_size;  // Set from Python, because the other ranks do not exist.

#define COUNT(name) int name() { launches++; return 0; }
#define IGNORE(name) int name() { return 0; }

COUNT(cudaLaunchKernel) COUNT(cudaLaunchKernelExC) COUNT(__cudaLaunchKernel) COUNT(cuLaunchKernel)
COUNT(cudaMemsetAsync) COUNT(cudaMemcpy2DAsync) COUNT(cublasGemmEx) COUNT(cublasSgemm_v2) COUNT(cublasSgemmEx)
COUNT(cublasGemmStridedBatchedEx) COUNT(cublasSgemmStridedBatched) COUNT(cublasLtMatmul) COUNT(cudnnBackendExecute)
IGNORE(cublasSetStream_v2) IGNORE(cublasSetWorkspace_v2) IGNORE(cublasSetMathMode) IGNORE(cublasGetMathMode)
IGNORE(cublasSetSmCountTarget) IGNORE(cublasSetPointerMode_v2) IGNORE(cublasGetPointerMode_v2)
IGNORE(cudnnSetStream) IGNORE(cudnnGetStream) IGNORE(cudnnBackendSetAttribute) IGNORE(cudnnBackendFinalize)
IGNORE(cudnnBackendDestroyDescriptor)
IGNORE(ncclBroadcast) IGNORE(ncclBcast) IGNORE(ncclRecv)

int cublasCreate_v2(void **handle) { *handle = malloc(8); return 0; }
int cublasLtCreate(void **handle) { return cublasCreate_v2(handle); }
int cudnnCreate(void **handle) { return cublasCreate_v2(handle); }
int cudnnBackendCreateDescriptor(int type, void **descriptor) { return cublasCreate_v2(descriptor); }

// Every graph gets one engine without options. PyTorch thus chooses cuDNN, and sizes its workspace, as on a real GPU.
int cudnnBackendGetAttribute(void *descriptor, int name, int type, long requested, long *count, void *values) {
    enum { ATTR_ENGINEHEUR_RESULTS = 202, TYPE_INT64 = 3, TYPE_INT32 = 23 };
    if (count) *count = name == ATTR_ENGINEHEUR_RESULTS;
    if (values && requested == 1 && type == TYPE_INT64) *(long *)values = 0;
    if (values && requested == 1 && type == TYPE_INT32) *(int *)values = 0;
    return 0;
}

int cublasLtMatmulAlgoGetHeuristic(void *handle, void *operation, void *a, void *b, void *c, void *d, void *preference,
                                   int requested, void *results, int *found) {
    *found = 1;
    return 0;
}

int cudaMemcpyAsync(void *to, void *from, size_t size, int kind) {
    enum { DEVICE_TO_HOST = 2 };
    launches++;
    if (kind == DEVICE_TO_HOST) memset(to, 0, size);
    return 0;
}

// A communicator is a pointer to its number of ranks.
typedef struct { char text[128]; } UniqueId;

static int *create_communicator(int size) {
    int *ranks = calloc(64, sizeof(int));
    *ranks = size;
    return ranks;
}

int ncclCommInitRankConfig(int **ranks, int size, UniqueId id) { *ranks = create_communicator(size); return 0; }
int ncclCommCount(int *ranks, int *size) { *size = *ranks; return 0; }

int ncclCommSplit(int *ranks, int color, int key, int **part) {
    *part = color < 0 ? NULL : create_communicator(next_group_size);
    return 0;
}

static int count_sent(size_t elements, int type) {
    static const int ELEMENT_BYTES[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};
    sent_bytes += elements * ELEMENT_BYTES[type];
    return 0;
}

int ncclSend(void *from, size_t n, int type, int peer) { return count_sent(peer ? n : 0, type); }
int ncclAllGather(void *from, void *to, size_t n, int type, int *ranks) { return count_sent(n * (*ranks - 1), type); }
int ncclAlltoAll(void *from, void *to, size_t n, int type, int *ranks) { return count_sent(n * (*ranks - 1), type); }

int ncclReduceScatter(void *from, void *to, size_t n, int type, int operation, int *ranks) {
    return count_sent(n * (*ranks - 1), type);
}

int ncclAllReduce(void *from, void *to, size_t n, int type, int operation, int *ranks) {
    return count_sent(2 * n * (*ranks - 1) / *ranks, type);
}
