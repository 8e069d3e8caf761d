"""The part of the problem catalog that says what an error means: its cause, its scope and its remedy.

A `Reason` says what has happened to a job. A signature explains the evidence behind it, which can be log text, an exit
code, an XID or the result of the GPU probe. Agents send only the name, and the operator ignores names that it does not
know. The scopes Container and Node identify broken hardware, which a job repairs or leaves. All other signatures only
explain and locate an error.

To add a signature, define it in this module and run `make gen`. The first one that matches a text wins, so specific
errors come before the general ones that wrap them. The built-in log rules and the table in docs/reference/reasons.md
are derived from here.
"""

import enum
import re
from dataclasses import KW_ONLY, dataclass

from .reasons import Text


class Scope(enum.StrEnum):
    """The smallest thing that must be replaced or corrected for an error to go away."""

    PROCESS = "Process"
    CONTAINER = "Container"
    NODE = "Node"
    LINK = "Link"
    """The network between two pods."""
    SPEC = "Spec"
    """The job's code, image or settings. The error would occur on any node."""


@dataclass(frozen=True)
class Signature:
    name: str
    scope: Scope
    cause: Text
    remedy: Text
    _: KW_ONLY
    pattern: str | None = None
    """A regular expression that finds the error in a rank's output. It must be valid in both Python and RE2."""
    symptom: str | None = None
    """The evidence as a user sees it, in Markdown. Text in backticks matches `pattern`."""
    xids: tuple[int, ...] = ()
    """The codes with which the NVIDIA driver reports this error. Codes that leave the GPU usable are not listed."""
    log_rule: str | None = None
    """The name of the built-in log rule that restarts a rank if it stalls after printing the error."""
    is_remote: bool = False
    """Whether the rank that reports the error may be healthy. The error counts only against a peer that it names."""
    is_secondary: bool = False
    """Whether another rank's failure causes this error, so that any other failure is the better explanation."""
    is_self_explanatory: bool = False
    """Whether the error's own text says everything, so that the job's status does not repeat the cause and the
    remedy."""
    states_cause: bool = False
    """Whether the error's own text is the best statement of the cause, so that the job's status adds only the
    remedy."""


_CUDA_RULE = "cuda-fatal"
_NCCL_RULE = "nccl-aborted"
_ASCEND_RULE = "ascend-fatal"
_RESET_GPU = Text("Reset the GPU (nvidia-smi -r).", "请重置该 GPU（nvidia-smi -r）。")

# The driver and the node's services

FABRIC_MANAGER_DOWN = Signature(
    "FabricManagerDown",
    Scope.NODE,
    Text("NVIDIA Fabric Manager is not ready (CUDA error 802).", "NVIDIA Fabric Manager 未就绪（CUDA 错误 802）。"),
    Text(
        "Start nvidia-fabricmanager on the node, in the same version as the driver.",
        "请在该节点上启动与驱动版本一致的 nvidia-fabricmanager。",
    ),
    pattern=r"system not yet initialized|\bError 802:|cudaErrorSystemNotReady|CUDA_ERROR_SYSTEM_NOT_READY",
    symptom="`Error 802: system not yet initialized`",
)
NVLS_UNAVAILABLE = Signature(
    "NvlsUnavailable",
    Scope.NODE,
    Text("NCCL cannot set up NVLink SHARP (NVLS).", "NCCL 无法启用 NVLink SHARP（NVLS）。"),
    Text(
        "Check Fabric Manager, IMEX and /dev/nvidia-caps on the node. Until they are repaired, set NCCL_NVLS_ENABLE=0.",
        "请检查该节点的 Fabric Manager、IMEX 和 /dev/nvidia-caps。修复之前可设置 NCCL_NVLS_ENABLE=0。",
    ),
    pattern=r"Failed to bind NVLink SHARP",
    symptom="`Failed to bind NVLink SHARP (NVLS) Multicast memory`",
)
DRIVER_TOO_OLD = Signature(
    "DriverTooOld",
    Scope.SPEC,
    Text("The image needs a newer NVIDIA driver than the node has.", "镜像所需的 NVIDIA 驱动比节点上的版本更新。"),
    Text(
        "Use an image that is built for an older CUDA version, or upgrade the driver.",
        "请使用基于较旧 CUDA 版本构建的镜像，或升级驱动。",
    ),
    pattern=r"NVIDIA driver on your system is too old|driver version is insufficient for CUDA runtime"
    r"|forward compatibility was attempted on non supported HW|PTX was compiled with an unsupported toolchain",
    symptom=(
        "`The NVIDIA driver on your system is too old`, `CUDA driver version is insufficient for CUDA runtime version`"
    ),
)
DRIVER_NOT_FOUND = Signature(
    "DriverNotFound",
    Scope.PROCESS,
    Text("The container has no NVIDIA driver.", "容器中没有 NVIDIA 驱动。"),
    Text(
        "Check that the job requests GPUs."
        " If the NVIDIA runtime is not the node's default, set runtimeClassName in podTemplate.",
        "请确认任务申请了 GPU。如果 NVIDIA 运行时不是节点的默认运行时，请在 podTemplate 中设置 runtimeClassName。",
    ),
    pattern=r"Found no NVIDIA driver on your system",
    symptom="`Found no NVIDIA driver on your system`",
)
DRIVER_LIBRARY_MISMATCH = Signature(
    "DriverLibraryMismatch",
    Scope.CONTAINER,
    Text(
        "The container's CUDA driver library does not match the node's kernel module.",
        "容器中的 CUDA 驱动库与节点的内核模块不匹配。",
    ),
    Text(
        "If the driver was upgraded, reboot the node. Otherwise remove the image's own libcuda from LD_LIBRARY_PATH.",
        "如果驱动刚升级过，请重启该节点；否则请从 LD_LIBRARY_PATH 中移除镜像自带的 libcuda。",
    ),
    pattern=r"unsupported display driver / cuda driver combination|Driver/library version mismatch",
    symptom="`system has unsupported display driver / cuda driver combination`",
)
DRIVER_IMAGE_MISMATCH = Signature(
    "DriverImageMismatch",
    Scope.SPEC,
    Text(
        "The image's own CUDA driver library does not work with the node's driver.",
        "镜像自带的 CUDA 驱动库与节点的驱动不兼容。",
    ),
    Text(
        "Remove CUDA's compat and stubs directories from the image's library path.",
        "请从镜像的库路径中移除 CUDA 的 compat 和 stubs 目录。",
    ),
    symptom="The GPU probe gets CUDA error 34 or 803, and NVML reports no mismatch",
)
GPU_NOT_SUPPORTED = Signature(
    "GpuNotSupported",
    Scope.SPEC,
    Text("The image has no code for this type of GPU.", "镜像中没有适用于该型号 GPU 的代码。"),
    Text(
        "Use builds of PyTorch and its extensions that support the GPU, or select other nodes.",
        "请使用支持该 GPU 的 PyTorch 及其扩展，或选择其他节点。",
    ),
    pattern=r"no kernel image is available for execution|Torch not compiled with CUDA enabled",
    symptom="`no kernel image is available for execution on the device`",
)
GPU_ACCESS_LOST = Signature(
    "GpuAccessLost",
    Scope.CONTAINER,
    Text("The container cannot access its GPUs.", "容器无法访问其 GPU。"),
    Text(
        "Check that the job requests GPUs. If it does, enable CDI in the NVIDIA Container Toolkit:"
        " without CDI, containers can lose their GPUs when systemd reloads.",
        "请确认任务申请了 GPU。如果已申请，请在 NVIDIA Container Toolkit 中启用 CDI："
        "未启用 CDI 时，systemd 重新加载可能使容器失去 GPU。",
    ),
    pattern=r"this pod has no cuda device|No CUDA GPUs are available|no CUDA-capable device is detected"
    r"|CUDA driver initialization failed|CUDA unknown error|only supported with GPUs, no GPUs found"
    r"|Failed to initialize NVML: Unknown Error|NVMLError_Unknown|CUDA_ERROR_NO_DEVICE",
    symptom="`No CUDA GPUs are available`, `Failed to initialize NVML: Unknown Error`",
)
GPU_BUSY = Signature(
    "GpuBusy",
    Scope.PROCESS,
    Text("The GPU does not accept another process.", "该 GPU 不接受新的进程。"),
    Text(
        "Check the GPU's compute mode and processes with nvidia-smi, and give each rank its own GPU.",
        "请用 nvidia-smi 检查该 GPU 的计算模式和进程，并为每个 rank 分配单独的 GPU。",
    ),
    pattern=r"CUDA-capable device\S* (?:is/are|are) busy or unavailable",
    symptom="`CUDA-capable device(s) is/are busy or unavailable`",
)
WRONG_GPU_SELECTED = Signature(
    "WrongGpuSelected",
    Scope.PROCESS,
    Text(
        "A rank has selected a GPU that is missing or that another rank uses.",
        "某个 rank 选择了不存在或已被其他 rank 使用的 GPU。",
    ),
    Text(
        "Call torch.cuda.set_device with LOCAL_RANK, and check that the pod has one GPU for each rank.",
        "请用 LOCAL_RANK 调用 torch.cuda.set_device，并确认 Pod 为每个 rank 提供一块 GPU。",
    ),
    pattern=r"invalid device ordinal|Duplicate GPU detected|Multiple Ranks are using the same GPU",
    symptom="`invalid device ordinal`, `Duplicate GPU detected`",
)
PEER_ACCESS_UNSUPPORTED = Signature(
    "PeerAccessUnsupported",
    Scope.PROCESS,
    Text("Two GPUs of the node cannot access each other's memory.", "该节点的两块 GPU 无法互相访问显存。"),
    Text(
        "Set NCCL_CUMEM_HOST_ENABLE=0, which NCCL 2.24 and later can need on such GPUs."
        " If the error remains, also set NCCL_P2P_DISABLE=1 and turn off features that need peer access.",
        "请设置 NCCL_CUMEM_HOST_ENABLE=0，NCCL 2.24 及更高版本在此类 GPU 上可能需要该设置。"
        "如果仍然报错，请再设置 NCCL_P2P_DISABLE=1，并关闭依赖 P2P 访问的功能。",
    ),
    pattern=r"peer access is not supported between these two devices",
    symptom="`peer access is not supported between these two devices`",
)

# The GPU. The codes follow NVIDIA's Xid catalog.

GPU_FELL_OFF_BUS = Signature(
    "GpuFellOffBus",
    Scope.NODE,
    Text("The GPU has fallen off the bus.", "GPU 已从总线上掉线。"),
    Text("Reboot the node.", "请重启该节点。"),
    pattern=r"\bGPU is lost\b",
    symptom="`GPU is lost`",
    xids=(79,),
)
GPU_MEMORY_ERROR = Signature(
    "GpuMemoryError",
    Scope.NODE,
    Text("The GPU's memory has an uncorrectable error.", "GPU 显存出现无法纠正的错误。"),
    _RESET_GPU,
    pattern=r"uncorrectable ECC error",
    symptom="`uncorrectable ECC error encountered`",
    xids=(48, 95, 140, 156),
    log_rule=_CUDA_RULE,
)
GPU_MISSING = Signature(
    "GpuMissing",
    Scope.NODE,
    Text("A GPU that was assigned to the pod is missing.", "分配给该 Pod 的 GPU 缺失。"),
    Text(
        "Check the node with nvidia-smi and dmesg, and reboot it.",
        "请用 nvidia-smi 和 dmesg 检查该节点，然后重启节点。",
    ),
    symptom="The GPU probe finds fewer GPUs than the container was given",
)
GPU_TEST_FAILED = Signature(
    "GpuTestFailed",
    Scope.NODE,
    Text("A GPU has failed a short test computation.", "GPU 未通过简短的计算测试。"),
    Text(
        "Reset the GPU (nvidia-smi -r) and test it with dcgmi diag.",
        "请重置该 GPU（nvidia-smi -r），并用 dcgmi diag 进行测试。",
    ),
    symptom="The GPU probe gets a device error or a wrong result",
)
GPU_REMAP_FAILED = Signature(
    "GpuRemapFailed",
    Scope.NODE,
    Text("A GPU has faulty memory that it cannot replace.", "GPU 存在无法替换的故障显存。"),
    Text("Ask the vendor to test or replace the GPU.", "请联系厂商检测或更换该 GPU。"),
    symptom="The GPU probe reads a failed row remap",
    xids=(64,),
)
NVLINK_ERROR = Signature(
    "NvLinkError",
    Scope.NODE,
    Text("An NVLink connection of the GPU has failed.", "GPU 的 NVLink 连接出现故障。"),
    _RESET_GPU,
    pattern=r"uncorrectable NVLink error",
    symptom="`uncorrectable NVLink error detected during the execution`",
    xids=(74, 136, 155),
    log_rule=_CUDA_RULE,
)
GPU_FIRMWARE_ERROR = Signature(
    "GpuFirmwareError",
    Scope.NODE,
    Text("The GPU's firmware has failed.", "GPU 固件出现故障。"),
    _RESET_GPU,
    xids=(62, 110, 119, 120, 143),
)
GPU_TIMED_OUT = Signature(
    "GpuTimedOut",
    Scope.NODE,
    Text("The GPU has stopped processing.", "GPU 已停止处理任务。"),
    _RESET_GPU,
    xids=(46, 109, 158),
)
GPU_NEEDS_RECOVERY = Signature(
    "GpuNeedsRecovery",
    Scope.NODE,
    Text("The driver requests recovery.", "驱动要求对 GPU 执行恢复操作。"),
    Text("Reset the GPU or reboot the node, as the message says.", "请按消息中的提示重置 GPU 或重启节点。"),
    symptom="A recovery action in NVML (driver 570 and later)",
)
DEVICE_ASSERTION = Signature(
    "DeviceAssertion",
    Scope.SPEC,
    Text(
        "An assertion in a CUDA kernel has failed, usually for an index that is out of range.",
        "CUDA 内核中的断言失败，通常是因为索引越界。",
    ),
    Text(
        "Check the token IDs and labels against the vocabulary size. CUDA_LAUNCH_BLOCKING=1 shows the failing line.",
        "请检查 token ID 和标签是否超出词表大小。设置 CUDA_LAUNCH_BLOCKING=1 可显示出错的代码行。",
    ),
    pattern=r"device-side assert triggered",
    symptom="`device-side assert triggered`",
    log_rule=_CUDA_RULE,
)
KERNEL_CRASHED = Signature(
    "KernelCrashed",
    Scope.PROCESS,
    Text("A CUDA kernel has crashed.", "某个 CUDA 内核崩溃。"),
    Text(
        "If it happens on several nodes, find the kernel with CUDA_LAUNCH_BLOCKING=1."
        " If only on one, test that node's GPUs.",
        "如果多个节点都出现，请用 CUDA_LAUNCH_BLOCKING=1 定位该内核；如果只在一个节点出现，请检测该节点的 GPU。",
    ),
    pattern=r"an illegal (?:memory access|instruction) was encountered|unspecified launch failure"
    r"|CUDA error: misaligned address|Invalid access of peer GPU memory",
    symptom="`an illegal memory access was encountered`, `unspecified launch failure`",
    log_rule=_CUDA_RULE,
)

# RDMA

RDMA_MEMORY_LOCK_FAILED = Signature(
    "RdmaMemoryLockFailed",
    Scope.SPEC,
    Text("NCCL cannot lock memory for RDMA.", "NCCL 无法为 RDMA 锁定内存。"),
    Text(
        "Raise the container runtime's locked memory limit, or run as root with IPC_LOCK. See docs/cluster/network.md.",
        "请提高容器运行时的锁定内存上限，或以 root 身份并带 IPC_LOCK 权限运行。参见 docs/cluster/network.md。",
    ),
    pattern=r"ibv_(?:reg_mr|create_cq|create_qp)\w* failed with error Cannot allocate memory",
    symptom="`ibv_reg_mr failed with error Cannot allocate memory`",
)
RDMA_REGISTRATION_FAILED = Signature(
    "RdmaRegistrationFailed",
    Scope.PROCESS,
    Text("NCCL cannot register memory with the RDMA adapter.", "NCCL 无法向 RDMA 网卡注册内存。"),
    Text(
        "Load nvidia-peermem or use a driver with DMA-BUF. NCCL_NET_GDR_LEVEL=LOC avoids the error, but is slower.",
        "请加载 nvidia-peermem 或使用支持 DMA-BUF 的驱动。NCCL_NET_GDR_LEVEL=LOC 可避免此错误，但速度较慢。",
    ),
    pattern=r"ibv_reg_(?:dmabuf_)?mr\w* failed",
    symptom="`ibv_reg_mr failed` with another error",
)
RDMA_ADAPTER_FAILED = Signature(
    "RdmaAdapterFailed",
    Scope.LINK,
    Text("An RDMA adapter of this node has failed or lost its link.", "该节点的 RDMA 网卡出现故障或链路中断。"),
    Text(
        "Check the adapter, its cable and its switch port. `kubectl deepseek diagnostics` shows the error counters.",
        "请检查该网卡及其线缆和交换机端口。`kubectl deepseek diagnostics` 可显示错误计数。",
    ),
    pattern=r"async (?:fatal )?event ?: (?:port error|local catastrophic error)",
    symptom="`async event: port error`, `async fatal event: local catastrophic error`",
)
RDMA_RETRIES_EXCEEDED = Signature(
    "RdmaRetriesExceeded",
    Scope.LINK,
    Text("An RDMA peer has stopped answering.", "RDMA 对端不再响应。"),
    Text(
        "At startup, check the GID, VLAN and MTU. During training, read the counters in `kubectl deepseek diagnostics`:"
        " replace the cable if link_downed or symbol_error rises, and set NCCL_IB_TC to the lossless class if"
        " packet_seq_err rises. On large networks, try NCCL_IB_TIMEOUT=22.",
        "如果发生在启动时，请检查 GID、VLAN 和 MTU。如果发生在训练中，请查看 `kubectl deepseek diagnostics` 中的计数："
        "link_downed 或 symbol_error 增长时请更换线缆，packet_seq_err 增长时请将 NCCL_IB_TC 设为无损流量类别。"
        "大规模网络可尝试 NCCL_IB_TIMEOUT=22。",
    ),
    pattern=r"Got completion from peer \S+ with (?:error 12|status=12|status=IBV_WC_RETRY_EXC_ERR)\b"
    r"|Got completion with error 12\b",
    symptom="`Got completion from peer ... with status=12`",
    log_rule=_NCCL_RULE,
    is_remote=True,
)
RDMA_TRANSFER_FAILED = Signature(
    "RdmaTransferFailed",
    Scope.LINK,
    Text("An RDMA transfer has failed.", "RDMA 传输失败。"),
    Text(
        "Check the adapters at both ends. For status 4, disable PCIe ACS or check the IOMMU settings.",
        "请检查两端的网卡。如果状态码为 4，请关闭 PCIe ACS 或检查 IOMMU 设置。",
    ),
    pattern=r"Got completion (?:from peer|with error)|async fatal event",
    symptom="`Got completion from peer` with another status",
    log_rule=_NCCL_RULE,
    is_remote=True,
)
RDMA_CONNECTION_FAILED = Signature(
    "RdmaConnectionFailed",
    Scope.LINK,
    Text("NCCL cannot open an RDMA connection.", "NCCL 无法建立 RDMA 连接。"),
    Text(
        "Check that the two adapters can reach each other. Remove NCCL_IB_GID_INDEX, and select a VLAN with"
        " NCCL_IB_ADDR_RANGE. If the rails are not connected, set NCCL_CROSS_NIC=0.",
        "请确认两块网卡可以互通。请移除 NCCL_IB_GID_INDEX，并用 NCCL_IB_ADDR_RANGE 选择 VLAN。"
        "如果各 rail 之间不连通，请设置 NCCL_CROSS_NIC=0。",
    ),
    pattern=r"ibv_modify_qp failed",
    symptom="`ibv_modify_qp failed`",
    is_remote=True,
)

# Memory

SHARED_MEMORY_FULL = Signature(
    "SharedMemoryFull",
    Scope.SPEC,
    Text("/dev/shm is full.", "/dev/shm 已满。"),
    Text(
        "Enlarge it. In a pod, its limit is memory.shm if that is set, and otherwise limits.memory in spec.resources.",
        "请将其调大。在 Pod 中，若设置了 memory.shm 则以它为上限，否则以 spec.resources 中的 limits.memory 为上限。",
    ),
    pattern=r"unable to write to file </torch_|unable to allocate shared memory\(shm\).*No space left"
    r"|out of shared memory|insufficient shared memory"
    r"|(?:failed to extend|while creating shared memory segment) /dev/shm/",
    symptom="`unable to allocate shared memory(shm) for file ...: No space left on device`,"
    " `unable to write to file </torch_...>`, `failed to extend /dev/shm/nccl-...`",
)
GPU_OUT_OF_MEMORY = Signature(
    "GpuOutOfMemory",
    Scope.SPEC,
    Text("The job needs more memory than the GPU has.", "任务所需的显存超过了 GPU 的容量。"),
    Text(
        "Use QLoRA for a fine-tune, lower the micro-batch size or the sequence length, or use more GPUs.",
        "微调时可使用 QLoRA；也可以减小 micro-batch 大小或序列长度，或使用更多 GPU。",
    ),
    pattern=r"(?:CUDA|HIP|NPU)(?: (?:driver )?[Ee]rror:|\]:)? out of memory|Cuda failure (?:2 )?'out of memory'"
    r"|CUDA_ERROR_OUT_OF_MEMORY|CU(?:BLAS|DNN)_STATUS_ALLOC_FAILED",
    symptom="`CUDA out of memory`",
)
GPU_MEMORY_OCCUPIED = Signature(
    "GpuMemoryOccupied",
    Scope.NODE,
    Text("Something other than the job's ranks occupies the GPU's memory.", "GPU 显存被任务 rank 之外的进程占用。"),
    Text(
        "Find that process with nvidia-smi. If the GPU is shared on purpose, limit the memory of each user.",
        "请在该节点上用 nvidia-smi 找到该进程。如果该 GPU 是有意共享的，请限制每个使用者的显存。",
    ),
    symptom="Out of GPU memory, and NVML showed a quarter or more in use while no rank was running",
)
GPU_MEMORY_CONTENDED = Signature(
    "GpuMemoryContended",
    Scope.PROCESS,
    Text(
        "Another process holds most of the GPU's memory. It may belong to this job.",
        "另一个进程占用了该 GPU 的大部分显存，它可能属于本任务。",
    ),
    Text(
        "Find that process with nvidia-smi on the node, and check that each rank uses its own GPU.",
        "请在该节点上用 nvidia-smi 找到该进程，并确认每个 rank 使用各自的 GPU。",
    ),
    symptom="Out of GPU memory although the rank holds little of it, and NVML has no reading",
)
OUT_OF_MEMORY = Signature(
    "OutOfMemory",
    Scope.SPEC,
    Text(
        "An allocation has failed, or the container has reached its memory limit.",
        "内存分配失败，或容器已达到内存上限。",
    ),
    Text(
        "Use less memory or, in a cluster, raise limits.memory in spec.resources.",
        "请减少内存用量；在集群中也可以调大 spec.resources 中的 limits.memory。",
    ),
    pattern=r"[Oo]ut.?[Oo]f.?[Mm]emory|\bMemoryError|bad_alloc|ALLOC_FAILED|[Cc]an(?:no|')t allocate memory",
    symptom="`MemoryError`, `Cannot allocate memory`, or a kill by the kernel at the limit",
    is_self_explanatory=True,
)
NODE_OUT_OF_MEMORY = Signature(
    "NodeOutOfMemory",
    Scope.PROCESS,
    Text("The node has run out of memory.", "节点内存耗尽。"),
    Text("Set requests.memory in spec.resources.", "请在 spec.resources 中设置 requests.memory。"),
    symptom="A kill by the kernel below the container's limit",
    is_self_explanatory=True,
)

# Collectives

PEER_FAILED = Signature(
    "PeerFailed",
    Scope.PROCESS,
    Text("The rank has failed because another rank did.", "该 rank 因其他 rank 失败而失败。"),
    Text("Read the log of the other rank.", "请查看另一个 rank 的日志。"),
    pattern=r"(?:closed|reset) by (?:remote )?peer|[Bb]roken ?[Pp]ipe",
    symptom="`Connection closed by peer`, `Connection reset by peer`",
    is_remote=True,
    is_secondary=True,
    is_self_explanatory=True,
)
PEER_UNREACHABLE = Signature(
    "PeerUnreachable",
    Scope.LINK,
    Text("NCCL cannot connect to another rank.", "NCCL 无法连接到另一个 rank。"),
    Text(
        "Set network.interface: Auto, and allow all TCP ports between the job's pods.",
        "请设置 network.interface: Auto，并放通任务各 Pod 之间的所有 TCP 端口。",
    ),
    # The address in NCCL's notation identifies these messages. The name of the function that prints them changes.
    pattern=r"[Cc]onnect to \S+<\d+> (?:failed|returned (?![\w ]+, retrying))"
    r"|[Cc]onnect returned (?:\d+\(|[\w ]+, exceeded error retry count)",
    symptom="`connect to 10.0.0.7<5000> failed`",
    is_remote=True,
    is_secondary=True,
)
NCCL_INTERFACE_MISSING = Signature(
    "NcclInterfaceMissing",
    Scope.PROCESS,
    Text("NCCL has found no usable network interface.", "NCCL 未找到可用的网络接口。"),
    Text(
        "Remove NCCL_SOCKET_IFNAME from the script and the image, or set it to an interface of the pod.",
        "请从脚本和镜像中移除 NCCL_SOCKET_IFNAME，或将其设为 Pod 中存在的接口。",
    ),
    pattern=r"Bootstrap ?: no socket interface found",
    symptom="`Bootstrap : no socket interface found`",
)
NCCL_NETWORK_ERROR = Signature(
    "NcclNetworkError",
    Scope.LINK,
    Text("NCCL has lost the connection to another rank.", "NCCL 与另一个 rank 的连接已中断。"),
    Text(
        "Check the network between the nodes. With NCCL_DEBUG=WARN, NCCL names the peer and the adapter.",
        "请检查节点之间的网络。设置 NCCL_DEBUG=WARN 后，NCCL 会给出对端和网卡。",
    ),
    pattern=r"remote process exit|ncclRemoteError",
    symptom="`remote process exited or there was a network error`",
    is_remote=True,
    is_secondary=True,
)
COLLECTIVE_TIMED_OUT = Signature(
    "CollectiveTimedOut",
    Scope.PROCESS,
    Text("A collective operation has timed out while waiting for other ranks.", "集合通信在等待其他 rank 时超时。"),
    Text(
        "Run `kubectl deepseek diagnostics`, and read the stack that differs from the others.",
        "请运行 `kubectl deepseek diagnostics`，并查看与其他 rank 不同的调用栈。",
    ),
    pattern=r"Watchdog caught collective operation timeout|watchdog detected operation timeout",
    symptom="`Watchdog caught collective operation timeout`",
    log_rule=_NCCL_RULE,
    is_remote=True,
    is_secondary=True,
)
NCCL_ABORTED = Signature(
    "NcclAborted",
    Scope.PROCESS,
    Text("PyTorch has aborted an NCCL communicator.", "PyTorch 中止了一个 NCCL 通信器。"),
    Text("Read the earlier errors in the rank's log.", "请查看该 rank 日志中更早的错误。"),
    pattern=r"NCCL communicator was aborted|Aborting process on rank \d+ due to",
    symptom="`NCCL communicator was aborted`",
    log_rule=_NCCL_RULE,
    is_self_explanatory=True,
)
ASCEND_ERROR = Signature(
    "AscendError",
    Scope.PROCESS,
    Text("CANN or HCCL has reported a fatal error.", "CANN 或 HCCL 报告了致命错误。"),
    Text("Look up the error code in the CANN documentation.", "请在 CANN 文档中查询该错误码。"),
    pattern=r"[aA]clrtSynchronizeStream\S* (?:failed|error code)|(?:EI|EL|EZ)\d{4}: .*(?:timeout|times out|failed)",
    symptom="`aclrtSynchronizeStream failed`",
    log_rule=_ASCEND_RULE,
    is_self_explanatory=True,
)

# The program

PACKAGE_MISSING = Signature(
    "PackageMissing",
    Scope.SPEC,
    Text("A Python package or module is not installed.", "缺少某个 Python 包或模块。"),
    Text(
        "Install the package. In a cluster, list packages in requirements.txt or pyproject.toml and start the job with"
        " `deepseekjob run`, which"
        " installs them and uploads your own modules. For an extra or a group such as dev, add --extra NAME."
        " Alternatively, use an image that has them.",
        "请安装该包。在集群中，请将依赖写入 requirements.txt 或 pyproject.toml，并用 `deepseekjob run` 启动任务，"
        "它会安装依赖并上传你自己的模块。对于 extra 或 dev 等依赖组，请加上 --extra NAME。也可以使用已包含它们的镜像。",
    ),
    pattern=(
        r"^\s*ModuleNotFoundError: |python[\d.]*: No module named |\bpip3?(?:: (?:command )?not found$"
        r"| cannot be started: )"
    ),
    symptom="`ModuleNotFoundError: ...`, `pip: command not found`",
    states_cause=True,
)
SCRIPT_MISSING = Signature(
    "ScriptMissing",
    Scope.SPEC,
    Text("The script is not in the pod.", "Pod 中没有该脚本。"),
    Text(
        "Check the script's path. In a cluster, `deepseekjob run` uploads the current directory;"
        " otherwise the script must be in the image or on a volume.",
        "请检查脚本路径。在集群中，`deepseekjob run` 会上传当前目录；否则脚本必须位于镜像或存储卷中。",
    ),
    pattern=r": can't open file '",
    symptom="`python: can't open file 'train.py'`",
    states_cause=True,
)
FILE_ONLY_IN_FIRST_POD = Signature(
    "FileOnlyInFirstPod",
    Scope.SPEC,
    Text(
        "A file exists in pod 0 but not in this pod, because each pod has its own disk.",
        "某个文件存在于 Pod 0，但不在此 Pod 中，因为每个 Pod 都有各自的磁盘。",
    ),
    Text(
        "Create the file in every pod, for example if LOCAL_RANK is 0 instead of RANK, or write it to a volume that all"
        " pods mount.",
        "请在每个 Pod 中创建该文件（例如以 LOCAL_RANK 而不是 RANK 为 0 作为条件），或将其写入所有 Pod 都挂载的存储卷。",
    ),
    symptom="`FileNotFoundError` for a path that exists in pod 0",
)
OUTPUT_DIRECTORY_IN_USE = Signature(
    "OutputDirectoryInUse",
    Scope.SPEC,
    Text("The script refuses an output directory that it has used before.", "脚本拒绝使用已有内容的输出目录。"),
    Text(
        "Add the script's option to overwrite or resume, such as --overwrite_output_dir, to the command. A restart does"
        " not empty that directory.",
        "请在命令中加上脚本的覆盖或续训选项，例如 --overwrite_output_dir。重启不会清空该目录。",
    ),
    pattern=r"(?i)(?:output|model|save|log|experiment)[ _]?(?:dir|directory|folder)\b.{0,300}?"
    r"\b(?:already exists|is not empty)",
    symptom="`Output directory (out) already exists and is not empty`",
    states_cause=True,
)
COMMAND_NOT_FOUND = Signature(
    "CommandNotFound",
    Scope.SPEC,
    Text("The command's program is not in the image.", "镜像中没有该命令对应的程序。"),
    Text(
        "Correct the program's name, or install it. In a cluster, add it to the project's requirements or the image."
        " In a job file, each word of the command must be a separate item, as in command: [python, train.py].",
        "请更正程序名，或安装该程序。在集群中，请把它加入项目依赖或镜像。"
        "在任务文件中，命令的每个单词都必须是单独的一项，例如 command: [python, train.py]。",
    ),
    pattern=r" cannot be started: \[Errno 2\]|: command not found$|: \d+: \S+: not found$",
    symptom="`torchrun: command not found`",
    states_cause=True,
)
SYNTAX_ERROR = Signature(
    "InvalidSyntax",
    Scope.SPEC,
    Text("Python cannot parse a source file.", "Python 无法解析某个源文件。"),
    Text(
        "Correct the line that the traceback shows, and start the job again. If the code works on your machine, compare"
        " its Python version with the image's.",
        "请修正 traceback 指出的代码行，然后重新启动任务。如果代码在本机可以运行，请比较本机与镜像的 Python 版本。",
    ),
    pattern=r"^\s*(?:Syntax|Indentation|Tab)Error: ",
    symptom="`SyntaxError: ...`",
    states_cause=True,
)
BREAKPOINT_REACHED = Signature(
    "BreakpointReached",
    Scope.SPEC,
    Text(
        "The script reached a breakpoint, but a rank has no terminal for the debugger.",
        "脚本执行到断点，但 rank 没有可供调试器使用的终端。",
    ),
    Text(
        "Remove breakpoint(), or set the variable PYTHONBREAKPOINT=0. To debug in a running pod, open a shell with"
        " `kubectl deepseek exec` and start the script there.",
        "请删除 breakpoint()，或设置环境变量 PYTHONBREAKPOINT=0。"
        "如需在运行中的 Pod 内调试，请用 `kubectl deepseek exec` 打开 shell 并在其中启动脚本。",
    ),
    pattern=r"\bbdb\.BdbQuit\b",
    symptom="`bdb.BdbQuit`",
)
PROGRAM_ERROR = Signature(
    "ProgramError",
    Scope.SPEC,
    Text("The program or its command line has an error.", "程序或其命令行有错误。"),
    Text("Correct the code, the image or the command.", "请修正代码、镜像或命令。"),
    pattern=r"^\s*(?:Import|Name|UnboundLocal)Error: | cannot be started: "
    r"|: error: (?:unrecognized arguments|the following arguments are required|argument |ambiguous option)",
    symptom="`ImportError: ...`, `NameError: ...`, `train.py: error: unrecognized arguments`",
    is_self_explanatory=True,
)
RESTART_REQUESTED_BY_RANK = Signature(
    "RestartRequestedByRank",
    Scope.SPEC,
    Text("The rank's exit code asks for a restart.", "该 rank 的退出码要求重启。"),
    Text("If this is unexpected, read the rank's log.", "如果这不符合预期，请查看该 rank 的日志。"),
    symptom="An exit-code rule with the action RestartWithoutCounting",
)
OTHER_NODE_REQUESTED = Signature(
    "OtherNodeRequested",
    Scope.NODE,
    Text("The rank's exit code asks for another node.", "该 rank 的退出码要求更换节点。"),
    Text("Read the rank's log, and test the node.", "请查看该 rank 的日志，并检测该节点。"),
    symptom="An exit-code rule with the action RestartOnAnotherNode",
)
MEGATRON_SUSPECTS_GPU = Signature(
    "MegatronSuspectsGpu",
    Scope.NODE,
    Text(
        "Megatron got an unexpected result on this node, and wants to repeat the step on another GPU.",
        "Megatron 在该节点上得到了异常结果，需要在另一块 GPU 上重复该步骤。",
    ),
    Text("Megatron reports its diagnosis in the next attempt.", "Megatron 会在下一次尝试中给出诊断结果。"),
    symptom="Megatron's exit code 16, in the pod that had the unexpected result",
)
MEGATRON_RERUN_REQUESTED = Signature(
    "MegatronRerunRequested",
    Scope.PROCESS,
    Text("Megatron wants to repeat a step that had an unexpected result.", "Megatron 需要重复一个出现异常结果的步骤。"),
    Text(
        "Search the logs for `Unexpected result`, and avoid that rank's node with `kubectl deepseek avoid-node`.",
        "请在日志中搜索 `Unexpected result`，并用 `kubectl deepseek avoid-node` 避开该 rank 所在的节点。",
    ),
    symptom="Megatron's exit code 16, in the other pods",
    is_remote=True,
    is_secondary=True,
)
MEGATRON_RESULT_INVALID = Signature(
    "MegatronResultInvalid",
    Scope.SPEC,
    Text("Megatron has stopped because a result failed its validation.", "Megatron 因结果未通过校验而停止。"),
    Text(
        "Read its diagnosis in the logs."
        " `Possible persistent error` or `Possible transient error` names a suspect GPU.",
        "请查看日志中的诊断结果。`Possible persistent error` 或 `Possible transient error` 会指出可疑的 GPU。",
    ),
    symptom="Megatron's exit code 17",
)

# Other services. The pattern is general, so it comes last.

SERVICE_UNAVAILABLE = Signature(
    "ServiceUnavailable",
    Scope.PROCESS,
    Text("A service or a network volume does not respond.", "某个服务或网络存储卷没有响应。"),
    Text(
        "Check that the service or the volume is available, and that its address is correct.",
        "请检查该服务或存储卷是否可用，以及其地址是否正确。",
    ),
    pattern=r"Connect(?:ion)?\w*Error|Timeout(?:Error)?:|Connection refused|[Cc]ould not connect|[Tt]imed out"
    r"|Network is unreachable|No route to host|Name or service not known|Temporary failure in name resolution"
    r"|Stale file handle|Input/output error|Transport endpoint is not connected"
    r"|Internal Server Error|Bad Gateway|Service ?Unavailable|Gateway Time-?out|Too Many Requests|SlowDown",
    symptom="`ConnectionError`, `timed out`, `Stale file handle`, `Service Unavailable`",
    states_cause=True,
)

SIGNATURES = tuple(value for value in list(globals().values()) if isinstance(value, Signature))
"""All signatures that are defined above, in order."""
_BY_NAME = {signature.name: signature for signature in SIGNATURES}
_BY_XID = {xid: signature for signature in SIGNATURES for xid in signature.xids}


def find_signature(name: str | None) -> Signature | None:
    """Return the signature with this name, or None if there is none. The name may come from a tenant."""
    return _BY_NAME.get(name or "")


def find_xid_signature(xid: int) -> Signature | None:
    """Return the signature of an XID that leaves the GPU unusable.

    After others, such as 13, 31 and 94, a restart is enough.
    """
    return _BY_XID.get(xid)


def match_signature(text: str) -> Signature | None:
    """Return the first signature whose pattern occurs in the text of an error, or None."""
    matches = (entry for entry in SIGNATURES if entry.pattern and re.search(entry.pattern, text, re.MULTILINE))
    return next(matches, None)
