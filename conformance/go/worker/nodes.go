package main

import (
	"context"
	"encoding/json"
	"slices"
	"time"

	corev1 "k8s.io/api/core/v1"
	storagev1 "k8s.io/api/storage/v1"
	"k8s.io/apimachinery/pkg/api/equality"
	"k8s.io/apimachinery/pkg/util/sets"
	"k8s.io/client-go/rest"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/controller/controllerutil"
	"sigs.k8s.io/controller-runtime/pkg/handler"

	"example.com/go-delivery/api"
)

const (
	kubeletInterval = 30 * time.Minute
	kubeletTimeout  = 10 * time.Second
)

// nodeReconciler is the only writer of the spec of each Node's NodeModelStore.
type nodeReconciler struct {
	client.Client
	core     rest.Interface
	settings settingsSource

	// kubeletDue says when each node's kubelet is to be read again.
	kubeletDue map[string]time.Time
}

func (r *nodeReconciler) setup(mgr ctrl.Manager) error {
	r.kubeletDue = map[string]time.Time{}
	all, sameName := enqueueAll(r, &corev1.NodeList{}), &handler.EnqueueRequestForObject{}
	return ctrl.NewControllerManagedBy(mgr).
		For(&corev1.Node{}, onlyLabels).
		Watches(&api.NodeModelStore{}, sameName).
		Watches(&storagev1.CSINode{}, sameName).
		Watches(&storagev1.CSIDriver{}, all).
		Watches(&corev1.Secret{}, all, r.settings.only()).
		Watches(&api.ModelStore{}, all).
		Watches(&api.ModelStoreBinding{}, all).
		Watches(&api.ModelPrefetch{}, all).
		Watches(&api.ModelArtifact{}, all).
		Watches(&api.ModelDeployment{}, all).
		Watches(&api.InstanceType{}, all).
		Complete(r)
}

func (r *nodeReconciler) Reconcile(ctx context.Context, req ctrl.Request) (ctrl.Result, error) {
	node := &corev1.Node{}
	if err := r.Get(ctx, req.NamespacedName, node); err != nil {
		delete(r.kubeletDue, req.Name)
		return ctrl.Result{}, client.IgnoreNotFound(err) // The garbage collector removes the store.
	}
	store := &api.NodeModelStore{Name: node.Name}
	if served, err := r.served(ctx, store); err != nil || !served {
		return ctrl.Result{}, err
	}

	spec, err := r.configuration(ctx, node)
	if err != nil {
		return ctrl.Result{}, err // The stored spec keeps the last valid values.
	}
	var next alarm
	if spec.Pinned, err = r.pins(ctx, node, store, &next); err != nil {
		return ctrl.Result{}, err
	}
	due := r.kubeletDue[node.Name]
	_, err = controllerutil.CreateOrUpdate(ctx, r, store, func() error {
		spec.Kubelet = store.Spec.Kubelet
		if !time.Now().Before(due) || !equality.Semantic.DeepEqual(spec, store.Spec) {
			due = time.Now().Add(kubeletInterval)
			if thresholds, err := r.readKubelet(ctx, node.Name); err != nil {
				ctrl.LoggerFrom(ctx).Error(err, "Failed to read kubelet's thresholds")
			} else {
				spec.Kubelet = thresholds
			}
		}
		store.Spec = spec
		return ctrl.SetControllerReference(node, store, r.Scheme())
	})
	if err != nil {
		return ctrl.Result{}, err
	}
	r.kubeletDue[node.Name] = due
	next.set(due)
	return next.result(), nil
}

// served reads a node's store, and reports whether the node is to have one. Without the CSIDriver
// it deletes the store.
func (r *nodeReconciler) served(ctx context.Context, store *api.NodeModelStore) (bool, error) {
	installed, err := find(ctx, r, "", api.DriverName, &storagev1.CSIDriver{})
	if err != nil {
		return false, err
	}
	exists, err := find(ctx, r, "", store.Name, store)
	switch {
	case err != nil:
		return false, err
	case exists && !installed:
		return false, client.IgnoreNotFound(r.Delete(ctx, store))
	case exists: // The store outlasts the registration, which every restart of the plugin ends.
		return true, nil
	}
	var csiNode storagev1.CSINode
	_, err = find(ctx, r, "", store.Name, &csiNode)
	isOurs := func(driver storagev1.CSINodeDriver) bool { return driver.Name == api.DriverName }
	return installed && slices.ContainsFunc(csiNode.Spec.Drivers, isOurs), err
}

// configuration merges the Settings with the overrides of the node's pool.
func (r *nodeReconciler) configuration(ctx context.Context, node *corev1.Node) (api.NodeModelStoreSpec, error) {
	s, err := r.settings.load(ctx)
	if err != nil {
		return api.NodeModelStoreSpec{}, err
	}
	spec, err := s.nodeSpec()
	if err != nil {
		return spec, err
	}
	var pools api.ModelStoreList
	if err := r.List(ctx, &pools); err != nil {
		return spec, err
	}
	if own := poolsOf(node, pools.Items); len(own) > 0 {
		override(&spec, slices.MinFunc(own, byName))
	}
	return spec, nil
}

// pins returns the digests that any prefetch pins on a node, and sets the alarm for their expiry.
func (r *nodeReconciler) pins(ctx context.Context, node *corev1.Node, store *api.NodeModelStore, next *alarm) ([]string, error) {
	var prefetches api.ModelPrefetchList
	if err := r.List(ctx, &prefetches); err != nil {
		return nil, err
	}
	pinned := sets.New[string]()
	for _, prefetch := range prefetches.Items {
		if !prefetch.Spec.Retention.Pinned {
			continue
		}
		var binding api.ModelStoreBinding
		if _, err := find(ctx, r, prefetch.Namespace, prefetch.Spec.BindingRef.Name, &binding); err != nil {
			return nil, err
		}
		if !binding.Spec.AllowPinned { // The binding may have been deleted since admission.
			continue
		}
		intent, err := expand(ctx, r, &prefetch)
		if err != nil {
			return nil, err
		}
		if intent.digest() != "" && intent.targets(node) && intent.stateOn(store, next) != lapsed {
			pinned.Insert(intent.digest())
		}
	}
	return sets.List(pinned), nil
}

func (r *nodeReconciler) readKubelet(ctx context.Context, node string) (api.Thresholds, error) {
	body, err := r.core.Get().Resource("nodes").Name(node).SubResource("proxy", "configz").
		Timeout(kubeletTimeout).DoRaw(ctx)
	if err != nil {
		return api.Thresholds{}, err
	}
	var configz struct {
		KubeletConfig struct {
			EvictionHard                map[string]string
			ImageGCHighThresholdPercent *int
		}
	}
	if err := json.Unmarshal(body, &configz); err != nil {
		return api.Thresholds{}, err
	}
	return api.Thresholds{
		NodefsAvailable:             configz.KubeletConfig.EvictionHard["nodefs.available"],
		ImagefsAvailable:            configz.KubeletConfig.EvictionHard["imagefs.available"],
		ImageGCHighThresholdPercent: configz.KubeletConfig.ImageGCHighThresholdPercent,
	}, nil
}
