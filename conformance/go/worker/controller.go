package main

import (
	"context"
	"time"

	"k8s.io/apimachinery/pkg/api/equality"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/builder"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/handler"
	"sigs.k8s.io/controller-runtime/pkg/predicate"
)

// onlyLabels keeps the heartbeats of Nodes from causing reconciles.
var onlyLabels = builder.WithPredicates(predicate.LabelChangedPredicate{})

// enqueueAll reconciles every object of a kind. A large cluster would need field indexes instead.
func enqueueAll(reader client.Reader, kind client.ObjectList) handler.EventHandler {
	return handler.EnqueueRequestsFromMapFunc(func(ctx context.Context, _ client.Object) []ctrl.Request {
		return requests(ctx, reader, kind, metav1.NamespaceAll)
	})
}

// enqueueNamespace reconciles the objects of a kind that share a namespace with the changed object.
func enqueueNamespace(reader client.Reader, kind client.ObjectList) handler.EventHandler {
	return handler.EnqueueRequestsFromMapFunc(func(ctx context.Context, changed client.Object) []ctrl.Request {
		return requests(ctx, reader, kind, changed.GetNamespace())
	})
}

func requests(ctx context.Context, reader client.Reader, kind client.ObjectList, namespace string) []ctrl.Request {
	list := kind.DeepCopyObject().(client.ObjectList)
	if err := reader.List(ctx, list, client.InNamespace(namespace)); err != nil {
		ctrl.LoggerFrom(ctx).Error(err, "Failed to list the objects that an event concerns")
		return nil
	}
	var found []ctrl.Request
	_ = meta.EachListItem(list, func(item runtime.Object) error {
		found = append(found, ctrl.Request{NamespacedName: client.ObjectKeyFromObject(item.(client.Object))})
		return nil
	})
	return found
}

// find reads an object, and reports whether it exists. If it does not, into stays as it is.
func find(ctx context.Context, reader client.Reader, namespace, name string, into client.Object) (bool, error) {
	err := reader.Get(ctx, client.ObjectKey{Namespace: namespace, Name: name}, into)
	return err == nil, client.IgnoreNotFound(err)
}

// updateStatus writes an object's status if it has changed.
func updateStatus(ctx context.Context, c client.Client, before, after client.Object) error {
	if equality.Semantic.DeepEqual(before, after) {
		return nil
	}
	return c.Status().Update(ctx, after)
}

func setCondition(conditions *[]metav1.Condition, kind string, holds bool, reason, message string) {
	status := metav1.ConditionFalse
	if holds {
		status = metav1.ConditionTrue
	}
	meta.SetStatusCondition(conditions, metav1.Condition{Type: kind, Status: status, Reason: reason, Message: message})
}

// alarm keeps the earliest of the times at which a reconcile has to be repeated.
type alarm struct{ at time.Time }

func (a *alarm) set(at time.Time) {
	if a.at.IsZero() || at.Before(a.at) {
		a.at = at
	}
}

func (a *alarm) result() ctrl.Result {
	if a.at.IsZero() {
		return ctrl.Result{}
	}
	return ctrl.Result{RequeueAfter: max(time.Until(a.at), time.Second)}
}
