# Teaches Argo CD the health of a DeepSeekJob. Merge it into the ConfigMap argocd-cm:
#   kubectl -n argocd patch configmap argocd-cm --patch-file deploy/argocd-health.yaml
data:
  resource.customizations.health.ciuic.io_DeepSeekJob: |
    local status = obj.status
    if status == nil or status.observedGeneration ~= obj.metadata.generation then
      return {status = "Progressing", message = "The operator has not acted on the current spec yet."}
    end
    local health_by_condition = {Stalled = "Degraded", Reconciling = "Progressing", Suspended = "Suspended"}
    for _, condition in ipairs(status.conditions or {}) do
      local health = health_by_condition[condition.type]
      if health ~= nil and condition.status == "True" then
        return {status = health, message = status.message}
      end
    end
    return {status = "Healthy", message = status.message}
