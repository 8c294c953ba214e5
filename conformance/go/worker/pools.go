package main

import (
	"context"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/utils/ptr"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/reconcile"

	"example.com/go-delivery/api"
)

// poolReconciler reports the nodes and the capacity of each ModelStore's pool.
type poolReconciler struct{ client.Client }

func (r *poolReconciler) setup(mgr ctrl.Manager) error {
	all := enqueueAll(r, &api.ModelStoreList{})
	return ctrl.NewControllerManagedBy(mgr).
		For(&api.ModelStore{}).
		Watches(&api.ModelStore{}, all).
		Watches(&api.NodeModelStore{}, all).
		Watches(&corev1.Node{}, all, onlyLabels).
		Complete(reconcile.AsReconciler(r.Client, r))
}

func (r *poolReconciler) Reconcile(ctx context.Context, pool *api.ModelStore) (ctrl.Result, error) {
	var nodes corev1.NodeList
	if err := r.List(ctx, &nodes); err != nil {
		return ctrl.Result{}, err
	}
	var pools api.ModelStoreList
	if err := r.List(ctx, &pools); err != nil {
		return ctrl.Result{}, err
	}

	before := pool.DeepCopy()
	pool.Status = api.ModelStoreStatus{Conditions: pool.Status.Conditions}
	overlaps := false
	for _, node := range nodes.Items {
		if !selects(&pool.Spec.NodeSelector, &node) {
			continue
		}
		var store api.NodeModelStore
		if _, err := find(ctx, r, "", node.Name, &store); err != nil {
			return ctrl.Result{}, err
		}
		pool.Status.Nodes++
		pool.Status.Capacity.TotalBytes += store.Status.Capacity.TotalBytes
		pool.Status.Capacity.StoredBytes += store.Status.Capacity.StoredBytes
		overlaps = overlaps || len(poolsOf(&node, pools.Items)) > 1
	}
	setCondition(&pool.Status.Conditions, "SelectorOverlap", overlaps, "Counted", "")
	return ctrl.Result{}, updateStatus(ctx, r, before, pool)
}

// poolsOf returns the ModelStores that select a node.
func poolsOf(node *corev1.Node, pools []api.ModelStore) []api.ModelStore {
	return slices.DeleteFunc(slices.Clone(pools), func(pool api.ModelStore) bool {
		return !selects(&pool.Spec.NodeSelector, node)
	})
}

func byName(a, b api.ModelStore) int { return strings.Compare(a.Name, b.Name) }

// override replaces the fields of a node's configuration that its pool sets.
func override(spec *api.NodeModelStoreSpec, pool api.ModelStore) {
	spec.Store = pool.Name
	spec.Watermarks = ptr.Deref(pool.Spec.Watermarks, spec.Watermarks)
	spec.Download.Concurrency = ptr.Deref(pool.Spec.Download.Concurrency, spec.Download.Concurrency)
	spec.Download.BytesPerSecond = ptr.Deref(pool.Spec.Download.BytesPerSecond, spec.Download.BytesPerSecond)
}

// selects reports whether a selector matches a node. An invalid selector matches none.
func selects(selector *metav1.LabelSelector, node *corev1.Node) bool {
	parsed, err := metav1.LabelSelectorAsSelector(selector)
	return err == nil && parsed.Matches(labels.Set(node.Labels))
}
