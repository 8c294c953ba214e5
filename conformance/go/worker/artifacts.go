package main

import (
	"context"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/client-go/tools/events"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/controller/controllerutil"

	"example.com/go-delivery/api"
)

const finalizer = "worker.gpustack.ai/model-artifact-protection"

// artifactReconciler resolves ModelArtifacts, counts their nodes and protects them from deletion.
type artifactReconciler struct {
	client.Client
	settings settingsSource
	events   events.EventRecorder

	// live reads past the cache. A stale artifact would repeat a request to the hub, a stale Secret
	// would revoke access, and a stale list of consumers would release an artifact that is in use.
	live client.Reader

	// checks needs no lock, because a controller runs one reconcile at a time by default.
	checks map[client.ObjectKey]check
}

func (r *artifactReconciler) setup(mgr ctrl.Manager) error {
	r.checks = map[client.ObjectKey]check{}
	r.events = mgr.GetEventRecorder("go-worker")
	all, nearby := enqueueAll(r, &api.ModelArtifactList{}), enqueueNamespace(r, &api.ModelArtifactList{})
	return ctrl.NewControllerManagedBy(mgr).
		For(&api.ModelArtifact{}).
		Watches(&corev1.Secret{}, all, r.settings.only()).
		Watches(&corev1.Secret{}, nearby).
		Watches(&corev1.PersistentVolumeClaim{}, nearby).
		Watches(&api.ModelDeployment{}, nearby).
		Watches(&api.Instance{}, nearby).
		Watches(&api.NodeModelStore{}, all).
		Complete(r)
}

func (r *artifactReconciler) Reconcile(ctx context.Context, req ctrl.Request) (ctrl.Result, error) {
	artifact := &api.ModelArtifact{}
	if err := r.live.Get(ctx, req.NamespacedName, artifact); err != nil {
		delete(r.checks, req.NamespacedName)
		return ctrl.Result{}, client.IgnoreNotFound(err)
	}
	if stays, err := r.protect(ctx, artifact); err != nil || !stays {
		return ctrl.Result{}, err
	}

	before, last := artifact.DeepCopy(), r.checks[req.NamespacedName]
	result, err := r.resolve(ctx, artifact, &last)
	if err != nil {
		return ctrl.Result{}, err
	}
	if digest := artifact.Status.Resolved.ManifestDigest; digest != "" {
		var stores api.NodeModelStoreList
		if err := r.List(ctx, &stores); err != nil {
			return ctrl.Result{}, err
		}
		artifact.Status.Nodes = countNodes(stores.Items, digest)
	}
	if err := updateStatus(ctx, r, before, artifact); err != nil {
		return ctrl.Result{}, err
	}
	r.checks[req.NamespacedName] = last // A check whose outcome was not stored has to be repeated.
	return result, nil
}

// protect adds or removes the finalizer, and reports whether the artifact stays.
func (r *artifactReconciler) protect(ctx context.Context, artifact *api.ModelArtifact) (bool, error) {
	patch := client.MergeFromWithOptions(artifact.DeepCopy(), client.MergeFromWithOptimisticLock{})
	if artifact.DeletionTimestamp.IsZero() {
		if controllerutil.AddFinalizer(artifact, finalizer) {
			return true, r.Patch(ctx, artifact, patch)
		}
		return true, nil
	}
	if used, err := r.inUse(ctx, artifact); err != nil || used {
		return true, err
	}
	if controllerutil.RemoveFinalizer(artifact, finalizer) {
		return false, r.Patch(ctx, artifact, patch)
	}
	return false, nil
}

// inUse reports whether a ModelDeployment or an Instance names the artifact.
func (r *artifactReconciler) inUse(ctx context.Context, artifact *api.ModelArtifact) (bool, error) {
	var deployments api.ModelDeploymentList
	if err := r.live.List(ctx, &deployments, client.InNamespace(artifact.Namespace)); err != nil {
		return false, err
	}
	for _, deployment := range deployments.Items {
		if deployment.Spec.Model.ArtifactRef.Name == artifact.Name {
			return true, nil
		}
	}
	var instances api.InstanceList
	if err := r.live.List(ctx, &instances, client.InNamespace(artifact.Namespace)); err != nil {
		return false, err
	}
	for _, instance := range instances.Items {
		for _, volume := range instance.Spec.AdditionalVolumes {
			if volume.Model.ArtifactRef.Name == artifact.Name {
				return true, nil
			}
		}
	}
	return false, nil
}

func countNodes(stores []api.NodeModelStore, digest string) *api.NodeCounts {
	var counts api.NodeCounts
	var percentSum float64
	for _, store := range stores {
		switch model := store.Model(digest); {
		case model == nil:
		case model.State == api.Ready:
			counts.Ready++
		case model.State == api.Failed:
			counts.Failed++
		default:
			counts.Downloading++
			percentSum += 100 * float64(min(model.DownloadedBytes, model.SizeBytes)) / float64(max(model.SizeBytes, 1))
		}
	}
	if counts.Downloading > 0 {
		mean := int(percentSum) / counts.Downloading
		counts.DownloadingPercent = new(mean / 5 * 5)
	}
	return &counts
}
