# The presets of nodeHealth.presets. docs/cluster/node-health.md describes the fields.
# They were written from each vendor's documentation and have NOT been tested with the monitors themselves.

# Taints that announce a termination. A taint does not carry the real deadline, so each notice is an assumption.
termination:
  - source: Taint
    names:
      - cloud.google.com/impending-node-termination
      - remediator.kubernetes.azure.com/unschedulable
      - aks-node-termination-handler/preempt
    action: Leave
    noticeSeconds: 30
  - source: Taint
    names:
      - ToBeDeletedByClusterAutoscaler
      - karpenter.sh/disrupted # The cause may be a spot interruption.
      - karpenter.sh/disruption # Karpenter before v1
      - aws-node-termination-handler/spot-itn
      - aws-node-termination-handler/asg-lifecycle-termination
    action: Leave
    noticeSeconds: 120
  - {source: Taint, names: [aks-node-termination-handler/terminate], action: Leave, noticeSeconds: 300}
  - {source: Taint, names: [aws-node-termination-handler/scheduled-maintenance], action: Leave, noticeSeconds: 600}

# The health that a device plugin or a DRA driver reports for a pod's own devices.
deviceHealth:
  - {source: Device, names: ["*"], action: Move}

# NVSentinel sets a condition only for a fatal error. By default, it then waits for the node's pods to finish.
nvsentinel:
  - {source: Condition, names: [SysLogsGPUFallenOff], action: Leave, gpuFault: true}
  - {source: Condition, names: ["Gpu*Watch", GpuXidError, SysLogsXIDError], action: Move, gpuFault: true}
  - {source: Condition, names: [SysLogsSXIDError, NVSwitchDown], action: Move}
  - {source: Condition, names: [CSPMaintenance], action: Avoid}
  - {source: Label, names: [dgxc.nvidia.com/nvsentinel-state], values: [quarantined, draining], action: Move}

nodeProblemDetector:
  - {source: Condition, names: [KernelDeadlock, ReadonlyFilesystem, CperHardwareErrorFatal], action: Leave}
  - source: Condition
    names: [FrequentKubeletRestart, FrequentContainerdRestart, FrequentUnregisterNetDevice]
    action: Avoid

# Alibaba Cloud ACK and ACS.
ack:
  - {source: Condition, names: [NvidiaDeviceLost, NvidiaXID79Error], action: Leave, gpuFault: true}
  - source: Condition
    names:
      - NvidiaXID44Error
      - NvidiaXID48Error
      - NvidiaXID61Error
      - NvidiaXID62Error
      - NvidiaXID69Error
      - NvidiaXID74Error
      - NvidiaXID95Error
      - NvidiaXID119Error
      - NvidiaXID120Error
      - NvidiaXID140Error
      - NvidiaRemappingRowsFailed
      - NvidiaRemappingRowsRequireReset
      - NvidiaPendingRetiredPages
      - NvidiaInfoRomCorrupted
      - NvidiaPowerCableErr
    action: Move
    gpuFault: true
  - {source: Taint, names: [alibabacloud.com/node-needrepair, alibabacloud.com/node-anomaly], action: Move}

# Tencent Cloud TKE.
tke:
  - {source: Condition, names: [GPUDeviceLost, GPUXIDFatalError], action: Leave, gpuFault: true}
  - source: Condition
    names:
      - GPUDoubleBitEccError
      - GPUNvlinkError
      - GPUPCIeError
      - GPUPendingRetiredPages
      - GPURemappingRowsError
      - GPUInfoROMCorrupted
      - GPUPowerError
    action: Move
    gpuFault: true
  - {source: Condition, names: [GPUHighSingleBitEccError, GPUTempError, GPUXIDWarningError], action: Avoid}

# Volcengine and BytePlus VKE. The documentation gives these names for events; the preset assumes conditions of the same names.
volcengine:
  - {source: Condition, names: [GpuCardFallen, GpuMemoryErrorUnrecoverable], action: Leave, gpuFault: true}
  - source: Condition
    names: [GpuUnknownError, GpuMemoryErrorRecoverable, GpuLinkError, GpuLinkUnhealthy, GpuDriverError]
    action: Move
    gpuFault: true
  - {source: Condition, names: [GpuRuntimeError, GpuRuntimeWarning, GpuDriverWarning], action: Avoid}

# The node monitoring agent of Amazon EKS, whose conditions are True on a healthy node, and SageMaker HyperPod.
eks:
  - {source: Condition, names: [AcceleratedHardwareReady], values: ["False"], action: Move, gpuFault: true}
  - source: Condition
    names: [KernelReady, NetworkingReady, StorageReady, ContainerRuntimeReady]
    values: ["False"]
    action: Move
  - source: Label
    names: [sagemaker.amazonaws.com/node-health-status]
    values: [UnschedulablePendingReplacement, UnschedulablePendingReboot]
    action: Leave

# Host maintenance on Google GKE. It can be scheduled days in advance.
gke:
  - {source: Label, names: [cloud.google.com/active-node-maintenance], values: [ONGOING], action: Leave}
  - {source: Taint, names: [cloud.google.com/maintenance-window-started], action: Move}
  - {source: Label, names: [cloud.google.com/scheduled-maintenance-time], action: Avoid}

# The ConfigMaps kube-system/mindx-dl-deviceinfo-<node> of Ascend's device plugin.
ascend:
  - {source: Ascend, names: ["huawei.com/*-Fault"], values: [SeparateNPU, RestartNPU], action: Leave}
  - {source: Ascend, names: ["huawei.com/*-Fault"], values: [PreSeparateNPU, FreeRestartNPU], action: Move}
  - {source: Ascend, names: ["huawei.com/*-Fault"], values: [SubHealthFault], action: Avoid}
  - {source: Ascend, names: ["huawei.com/*-Unhealthy", "huawei.com/*-NetworkUnhealthy"], action: Move}
