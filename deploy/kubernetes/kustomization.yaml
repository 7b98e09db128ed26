# A shard over three real zones. In this directory, with your registry's name of the image below
# (deploy/container/Containerfile):
#   host() { echo "azimuth-$1.azimuth.azimuth.svc.cluster.local"; }
#   azimuth node plan az-a=$(host 0) az-b=$(host 1) az-c=$(host 2) --out .
#   kubectl create namespace azimuth
#   kubectl --namespace azimuth create secret generic azimuth-tls $(printf ' --from-file=%s' tls/ca.crt tls/0001-*)
#   kubectl apply --kustomize .
#   azimuth status --wait --dir .     where the pods can be reached; later calls then detect the loss of all volumes
# Keep tls/ca.key and tls/admin.* safe: they permit everything. Then create a user (docs/operate/access.md).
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
