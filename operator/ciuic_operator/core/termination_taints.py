"""The node taints that announce a termination. Taints that only indicate a risk are not included."""

NOTICE_SECONDS = {
    "ToBeDeletedByClusterAutoscaler": 120,
    "karpenter.sh/disrupted": 120,  # The cause may be a spot interruption.
    "karpenter.sh/disruption": 120,  # Karpenter before v1
    "aws-node-termination-handler/spot-itn": 120,
    "aws-node-termination-handler/scheduled-maintenance": 600,
    "aws-node-termination-handler/asg-lifecycle-termination": 120,
    "cloud.google.com/impending-node-termination": 30,
    "remediator.kubernetes.azure.com/unschedulable": 30,
    "aks-node-termination-handler/preempt": 30,
    "aks-node-termination-handler/terminate": 300,
}
"""How long a node is assumed to keep running after it gets each taint. A taint does not carry the real deadline."""
