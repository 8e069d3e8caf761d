apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
failCgroupV1: false # Kubernetes 1.35 and later reject cgroup v1 by default.
cgroupDriver: cgroupfs
cgroupsPerQOS: true
cgroupRoot: /$CGROUP
enforceNodeAllocatable: []
failSwapOn: false
authentication: {anonymous: {enabled: false}, webhook: {enabled: true}, x509: {clientCAFile: $RUN/pki/ca.crt}}
authorization: {mode: Webhook}
containerRuntimeEndpoint: unix://$CONTAINERD_SOCKET
port: $KUBELET_PORT
healthzPort: $HEALTH_PORT
resolvConf: /etc/resolv.conf
clusterDNS: [$DNS_IP]
clusterDomain: cluster.local
maxPods: 250
podLogsDir: $NODE_RUN/pods
volumePluginDir: $NODE_RUN/volume-plugins
# The disk is shared with the rest of the host, so its usage should not trigger image deletion or pod eviction.
evictionHard: {memory.available: 100Mi, nodefs.available: 1%, imagefs.available: 1%}
imageGCHighThresholdPercent: 100
imageGCLowThresholdPercent: 99
