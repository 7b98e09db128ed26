# A shard over three real zones. In this directory, with your registry's name of the image below
# (deploy/container/Containerfile):
#   host() { echo "azimuth-$1.azimuth.azimuth.svc.cluster.local"; }
#   azimuth node plan az-a=$(host 0) az-b=$(host 1) az-c=$(host 2) --out .
#   kubectl create namespace azimuth
#   kubectl --namespace azimuth create secret generic azimuth-tls $(printf ' --from-file=%s' tls/ca.crt tls/0001-*)
#   kubectl apply --kustomize .
#   kubectl --namespace azimuth exec azimuth-0 -- azimuth init    # once the pods run; it prints a code
#   kubectl --namespace azimuth exec azimuth-0 -- azimuth init --confirm CODE    # only for a new cluster
#   kubectl --namespace azimuth exec -it azimuth-0 -- azimuth user create admin
# No client can log in until that user exists. Keep tls/ safe: its keys permit everything.
# After a change, such as a new image, apply it and replace the pods one at a time:
#   kubectl --namespace azimuth create job rollout --from=cronjob/azimuth-rollout
# The Helm chart does all this for you, with any number of shards (docs/operate/kubernetes.md).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: azimuth
resources:
  - azimuth.yaml
configMapGenerator:
  - name: azimuth
    files:
      - cluster.toml
images:
  - name: azimuth
    newName: azimuth
    newTag: latest
