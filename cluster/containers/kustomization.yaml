# Three nodes in Kubernetes. Build the image and create the certificates first: docs/operate/containers.md
#   kubectl apply --kustomize cluster/containers
resources: [kubernetes.yaml]
configMapGenerator: # the name changes with the file, which triggers a rolling restart
  - name: crowd
    files: [node.toml] # add the schemas and response files that it refers to
images:
  - name: crowd
    newTag: 0.5.1.dev0
