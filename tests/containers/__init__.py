"""``make test-containers``: runs the image, the Compose file and the Helm chart without a container engine.

The *lab* is a Kubernetes cluster in namespaces that have no route out. Its API server, etcd, controllers and scheduler
are real, as are kubectl, Helm, buildah and the parser of Compose. ``python -m tests.containers --help`` says how to use
the lab by hand.

- ``load``: the application that the tests in ``tests/stages/containers`` check.
- ``lab``, ``images``: start and enter the lab, and build its images.
- ``cluster``, ``api``: process 1 of the lab, and its client of the API server.
- ``kubelet``, ``runtime``, ``volumes``, ``network``: imitate the kubelet, a container runtime, a volume provisioner,
  CoreDNS and kube-proxy.
- ``commands``: imitates ``docker``, ``kubectl exec`` and ``kubectl port-forward``.
"""
