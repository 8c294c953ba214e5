package main

import (
	"context"

	"k8s.io/apimachinery/pkg/api/meta"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/reconcile"

	"example.com/go-delivery/api"
)

const conditionOverQuota = "OverQuota"

// bindingReconciler measures what each ModelStoreBinding's namespace uses of its budget.
type bindingReconciler struct{ client.Client }

func (r *bindingReconciler) setup(mgr ctrl.Manager) error {
	all, nearby := enqueueAll(r, &api.ModelStoreBindingList{}), enqueueNamespace(r, &api.ModelStoreBindingList{})
	return ctrl.NewControllerManagedBy(mgr).
		For(&api.ModelStoreBinding{}).
		Watches(&api.ModelPrefetch{}, nearby).
		Watches(&api.ModelArtifact{}, nearby).
		Watches(&api.NodeModelStore{}, all).
		Complete(reconcile.AsReconciler(r.Client, r))
}

func (r *bindingReconciler) Reconcile(ctx context.Context, binding *api.ModelStoreBinding) (ctrl.Result, error) {
	used, err := r.measure(ctx, binding.Namespace)
	if err != nil {
		return ctrl.Result{}, err
	}
	before := binding.DeepCopy()
	binding.Status.UsedBytes = used
	if used == nil {
		meta.SetStatusCondition(&binding.Status.Conditions, metav1.Condition{
			Type:    conditionOverQuota,
			Status:  metav1.ConditionUnknown,
			Reason:  "Unmeasured",
			Message: "an artifact has not resolved yet",
		})
	} else {
		setCondition(&binding.Status.Conditions, conditionOverQuota, used.Cmp(binding.Spec.Quota.Bytes) > 0, "Counted", "")
	}
	return ctrl.Result{}, updateStatus(ctx, r, before, binding)
}

// measure counts each digest that a namespace prefetches at its full size, for every node that
// lists it. It returns nil while a size is unknown.
func (r *bindingReconciler) measure(ctx context.Context, namespace string) (*resource.Quantity, error) {
	var prefetches api.ModelPrefetchList
	if err := r.List(ctx, &prefetches, client.InNamespace(namespace)); err != nil {
		return nil, err
	}
	sizes := map[string]int64{}
	for _, prefetch := range prefetches.Items {
		intent, err := expand(ctx, r, &prefetch)
		if err != nil {
			return nil, err
		}
		if intent.digest() == "" {
			return nil, nil
		}
		sizes[intent.digest()] = intent.size()
	}
	var stores api.NodeModelStoreList
	if err := r.List(ctx, &stores); err != nil {
		return nil, err
	}
	var used int64
	for _, store := range stores.Items {
		for _, model := range store.Status.Models {
			used += sizes[model.Digest]
		}
	}
	return resource.NewQuantity(used, resource.BinarySI), nil
}
