package main

import (
	"errors"
	"io/fs"
	"path/filepath"
	"strings"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"k8s.io/apimachinery/pkg/api/meta"

	"example.com/go-delivery/api"
)

// Kubelet sets these attributes itself, over any value that a Pod gives them.
const (
	attributeEphemeral = "csi.storage.k8s.io/ephemeral"
	attributeNamespace = "csi.storage.k8s.io/pod.namespace"
)

// authorize returns the artifact that a request may mount, or the gRPC error that refuses it.
func (d *driver) authorize(request *csi.NodePublishVolumeRequest) (*api.ModelArtifact, error) {
	if !d.cluster.synced() {
		return nil, status.Error(codes.Unavailable, "the plugin has not read the artifacts yet")
	}
	attributes := request.GetVolumeContext()
	artifact := d.cluster.artifact(attributes[attributeNamespace], attributes[api.AttributeArtifact])
	var broken string
	switch {
	case attributes[attributeEphemeral] != "true":
		broken = "the volume must be an inline ephemeral one"
	case request.GetVolumeCapability().GetMount() == nil:
		broken = "the volume must have a mount capability"
	case !d.isPodPath(request.GetTargetPath()):
		broken = "the target path must be in kubelet's directory"
	case artifact == nil:
		broken = "the artifact must exist in the Pod's namespace"
	case string(artifact.UID) != attributes[api.AttributeUID]:
		broken = "the artifact must have the UID that the volume names"
	case artifact.Spec.Source.HuggingFace == nil:
		broken = "the artifact's source must be Hugging Face"
	case !meta.IsStatusConditionTrue(artifact.Status.Conditions, api.ConditionResolved),
		artifact.Status.Resolved.ManifestDigest == "":
		broken = "the artifact must be resolved"
	case artifact.Status.Resolved.ManifestDigest != attributes[api.AttributeDigest]:
		broken = "the artifact must have the digest that the volume names"
	default:
		return artifact, nil
	}
	return nil, status.Error(codes.PermissionDenied, broken)
}

// isPodPath reports whether a path, which need not exist yet, leads below kubelet's Pods.
func (d *driver) isPodPath(path string) bool {
	if !filepath.IsAbs(path) || path != filepath.Clean(path) {
		return false
	}
	resolved, err := resolve(path)
	return err == nil && strings.HasPrefix(resolved, d.podsDir+"/")
}

// resolve follows the symbolic links in the part of an absolute path that exists.
func resolve(path string) (string, error) {
	resolved, err := filepath.EvalSymlinks(path)
	if !errors.Is(err, fs.ErrNotExist) {
		return resolved, err
	}
	parent, err := resolve(filepath.Dir(path))
	return filepath.Join(parent, filepath.Base(path)), err
}
