package main

import (
	"context"
	"fmt"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/util/sets"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/reconcile"

	"example.com/go-delivery/api"
)

// prefetchReconciler runs the warm-up Pods of each ModelPrefetch, and reports how far they are.
type prefetchReconciler struct {
	client.Client
	settings settingsSource
}

func (r *prefetchReconciler) setup(mgr ctrl.Manager) error {
	all, nearby := enqueueAll(r, &api.ModelPrefetchList{}), enqueueNamespace(r, &api.ModelPrefetchList{})
	return ctrl.NewControllerManagedBy(mgr).
		For(&api.ModelPrefetch{}).
		Owns(&corev1.Pod{}).
		Watches(&api.ModelArtifact{}, nearby).
		Watches(&api.ModelDeployment{}, nearby).
		Watches(&api.InstanceType{}, all).
		Watches(&api.NodeModelStore{}, all).
		Watches(&corev1.Node{}, all, onlyLabels).
		Complete(reconcile.AsReconciler(r.Client, r))
}

func (r *prefetchReconciler) Reconcile(ctx context.Context, prefetch *api.ModelPrefetch) (ctrl.Result, error) {
	if !prefetch.DeletionTimestamp.IsZero() {
		return ctrl.Result{}, nil
	}
	intent, err := expand(ctx, r, prefetch)
	if err != nil {
		return ctrl.Result{}, err
	}
	var nodes corev1.NodeList
	if err := r.List(ctx, &nodes); err != nil {
		return ctrl.Result{}, err
	}

	var next alarm
	states, failures := map[string]api.State{}, sets.New[string]()
	for _, node := range intent.targetsAmong(nodes.Items) {
		store := &api.NodeModelStore{Name: node.Name}
		if _, err := find(ctx, r, "", node.Name, store); err != nil {
			return ctrl.Result{}, err
		}
		states[node.Name] = intent.stateOn(store, &next)
		if states[node.Name] == api.Failed {
			failures.Insert(store.Model(intent.digest()).Reason)
		}
	}

	before := prefetch.DeepCopy()
	summarize(prefetch, states, sets.List(failures))
	if err := updateStatus(ctx, r, before, prefetch); err != nil {
		return ctrl.Result{}, err
	}
	if err := r.syncPods(ctx, intent, states); err != nil {
		return ctrl.Result{}, err
	}
	return next.result(), nil
}

// summarize computes a prefetch's status from the state of each target.
func summarize(prefetch *api.ModelPrefetch, states map[string]api.State, failures []string) {
	nodes := map[api.State][]string{}
	for node, state := range states {
		nodes[state] = append(nodes[state], node)
	}
	ready, expired := len(nodes[api.Ready]), len(nodes[lapsed])
	needed := prefetch.Spec.MinReady
	if needed == 0 {
		needed = len(states)
	}

	status := &prefetch.Status
	status.DesiredNodes, status.ReadyNodes = len(states), ready
	status.DownloadingNodes = len(nodes[api.Downloading])
	status.LapsedNodes = slices.Sorted(slices.Values(nodes[lapsed]))
	set := func(kind string, holds bool, message string) {
		setCondition(&status.Conditions, kind, holds, "Counted", message)
	}
	set("Progressing", status.DownloadingNodes > 0, "")
	set("Available", ready > 0 && ready >= needed, fmt.Sprintf("%d of %d needed copies are ready", ready, needed))
	set("Degraded", len(failures) > 0, strings.Join(failures, ", "))
	set("Lapsed", ready < needed && ready+expired >= needed, fmt.Sprintf("%d copies have lapsed", expired))
}
