package main

import (
	"context"
	"sync"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"example.com/go-delivery/api"
	"example.com/go-delivery/hub"
)

const mebibyte = 1 << 20

// driver implements CSI's Identity and Node services.
type driver struct {
	csi.UnimplementedIdentityServer
	csi.UnimplementedNodeServer

	cluster *cluster
	cache   *cache
	podsDir string
	changed trigger

	mounting sync.Mutex // It makes reading the mount table and changing it one step.
}

func (*driver) GetPluginInfo(context.Context, *csi.GetPluginInfoRequest) (*csi.GetPluginInfoResponse, error) {
	return &csi.GetPluginInfoResponse{Name: api.DriverName, VendorVersion: "1.0.0"}, nil
}

func (*driver) GetPluginCapabilities(context.Context, *csi.GetPluginCapabilitiesRequest) (*csi.GetPluginCapabilitiesResponse, error) {
	return &csi.GetPluginCapabilitiesResponse{}, nil
}

func (*driver) Probe(context.Context, *csi.ProbeRequest) (*csi.ProbeResponse, error) {
	return &csi.ProbeResponse{}, nil
}

func (d *driver) NodeGetInfo(context.Context, *csi.NodeGetInfoRequest) (*csi.NodeGetInfoResponse, error) {
	return &csi.NodeGetInfoResponse{NodeId: d.cluster.node}, nil
}

func (*driver) NodeGetCapabilities(context.Context, *csi.NodeGetCapabilitiesRequest) (*csi.NodeGetCapabilitiesResponse, error) {
	return &csi.NodeGetCapabilitiesResponse{}, nil
}

// NodePublishVolume mounts the weights if the node has them, and otherwise starts their download.
// Kubelet repeats the call until it succeeds.
func (d *driver) NodePublishVolume(ctx context.Context, request *csi.NodePublishVolumeRequest) (*csi.NodePublishVolumeResponse, error) {
	target, digest := request.GetTargetPath(), request.GetVolumeContext()[api.AttributeDigest]
	if request.GetVolumeId() == "" || target == "" || request.GetVolumeCapability() == nil {
		return nil, status.Error(codes.InvalidArgument, "a volume ID, a target path and a capability are required")
	}
	d.mounting.Lock()
	defer d.mounting.Unlock()
	mounts, err := mountedDigests(d.podsDir)
	if err != nil {
		return nil, status.Errorf(codes.Internal, "reading the mount table: %v", err)
	}
	resolved, _ := resolve(target) // The table has no symbolic links. An error is authorize's to report.
	current, mounted := mounts[resolved]
	if mounted && current == digest {
		return &csi.NodePublishVolumeResponse{}, nil
	}
	artifact, err := d.authorize(request)
	if err != nil {
		return nil, err
	}
	if mounted {
		return nil, status.Error(codes.AlreadyExists, "other weights are mounted at the target path")
	}
	if !d.cache.has(digest) {
		return nil, d.materialize(ctx, artifact, request.GetSecrets()["token"])
	}
	if err := mountReadOnly(d.cache.tree(digest), target); err != nil {
		return nil, status.Errorf(codes.Internal, "mounting the weights: %v", err)
	}
	d.changed.fire()
	return &csi.NodePublishVolumeResponse{}, nil
}

// materialize starts or joins a download, and returns the gRPC error that says how it stands.
func (d *driver) materialize(ctx context.Context, artifact *api.ModelArtifact, token string) error {
	store := d.cluster.store()
	if store == nil {
		return status.Error(codes.Unavailable, "the node has no NodeModelStore yet")
	}
	repository := hub.Repository{
		Endpoint: store.Spec.Hub.HuggingFaceEndpoint,
		Name:     artifact.Spec.Source.HuggingFace.Repository,
		Token:    token,
	}
	model := d.cache.fetch(context.WithoutCancel(ctx), repository, artifact)
	if model.State == api.Failed {
		return status.Errorf(codes.Unavailable, "%s: %s", model.Reason, model.Message)
	}
	return status.Errorf(codes.Aborted, "materializing %s: %.1f MiB of %.1f MiB received",
		model.Digest, float64(model.DownloadedBytes)/mebibyte, float64(model.SizeBytes)/mebibyte)
}

// NodeUnpublishVolume removes a target, whether or not this process has mounted it.
func (d *driver) NodeUnpublishVolume(_ context.Context, request *csi.NodeUnpublishVolumeRequest) (*csi.NodeUnpublishVolumeResponse, error) {
	if !d.isPodPath(request.GetTargetPath()) {
		return nil, status.Error(codes.InvalidArgument, "the target path must be in kubelet's directory")
	}
	d.mounting.Lock()
	defer d.mounting.Unlock()
	if err := unmount(request.GetTargetPath()); err != nil {
		return nil, status.Errorf(codes.Internal, "unmounting the weights: %v", err)
	}
	d.changed.fire()
	return &csi.NodeUnpublishVolumeResponse{}, nil
}
