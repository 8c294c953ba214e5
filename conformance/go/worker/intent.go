package main

import (
	"context"
	"slices"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"sigs.k8s.io/controller-runtime/pkg/client"

	"example.com/go-delivery/api"
)

// lapsed is the state of a copy that nobody has mounted for longer than its prefetch allows.
const lapsed api.State = "Lapsed"

// intent is a prefetch with its references followed. Admission, delivery, pinning and accounting
// all work from it, so they cannot disagree.
type intent struct {
	prefetch  *api.ModelPrefetch
	artifact  api.ModelArtifact // It is empty if the artifact does not exist.
	selectors []*metav1.LabelSelector
}

func expand(ctx context.Context, reader client.Reader, prefetch *api.ModelPrefetch) (*intent, error) {
	i := &intent{prefetch: prefetch}
	if _, err := find(ctx, reader, prefetch.Namespace, prefetch.Spec.ArtifactRef.Name, &i.artifact); err != nil {
		return nil, err
	}
	if selector := prefetch.Spec.Placement.NodeSelector; selector != nil {
		i.selectors = append(i.selectors, selector)
		return i, nil
	}
	names, err := instanceTypes(ctx, reader, prefetch)
	if err != nil {
		return nil, err
	}
	var known api.InstanceTypeList
	if err := reader.List(ctx, &known); err != nil {
		return nil, err
	}
	for _, instanceType := range known.Items {
		if slices.Contains(names, instanceType.Name) {
			i.selectors = append(i.selectors, flavor(instanceType.Spec))
		}
	}
	return i, nil
}

// instanceTypes returns the names that a prefetch lists, or else those that serve its artifact.
func instanceTypes(ctx context.Context, reader client.Reader, prefetch *api.ModelPrefetch) ([]string, error) {
	names := prefetch.Spec.Placement.InstanceTypes
	if len(names) > 0 {
		return names, nil
	}
	var deployments api.ModelDeploymentList
	if err := reader.List(ctx, &deployments, client.InNamespace(prefetch.Namespace)); err != nil {
		return nil, err
	}
	for _, deployment := range deployments.Items {
		if deployment.Spec.Model.ArtifactRef == prefetch.Spec.ArtifactRef {
			for _, role := range deployment.Spec.Roles {
				names = append(names, role.InstanceType)
			}
		}
	}
	return names, nil
}

// flavor selects the nodes of an InstanceType.
func flavor(spec api.InstanceTypeSpec) *metav1.LabelSelector {
	labels := map[string]string{corev1.LabelOSStable: spec.OS, corev1.LabelArchStable: spec.Arch}
	if spec.Acceleratable {
		labels["acceleratable.feature.gpustack.ai/"+spec.AcceleratorGroup] = "true"
	} else {
		labels["feature.gpustack.ai/acceleratable"] = "false"
		if spec.GeneralGroup != "generic" {
			labels["general.feature.gpustack.ai/"+spec.GeneralGroup] = "true"
		}
	}
	return &metav1.LabelSelector{MatchLabels: labels}
}

// digest is empty until the artifact has resolved.
func (i *intent) digest() string { return i.artifact.Status.Resolved.ManifestDigest }

func (i *intent) size() int64 { return i.artifact.Status.Resolved.SizeBytes }

func (i *intent) targets(node *corev1.Node) bool {
	return slices.ContainsFunc(i.selectors, func(selector *metav1.LabelSelector) bool { return selects(selector, node) })
}

func (i *intent) targetsAmong(nodes []corev1.Node) []corev1.Node {
	return slices.DeleteFunc(slices.Clone(nodes), func(node corev1.Node) bool { return !i.targets(&node) })
}

// stateOn returns the state of the copy on a target, and sets the alarm for when it would lapse.
func (i *intent) stateOn(store *api.NodeModelStore, next *alarm) api.State {
	model, ttl := store.Model(i.digest()), i.prefetch.Spec.Retention.TTLAfterLastUse
	switch {
	case model == nil && ttl != nil && slices.Contains(i.prefetch.Status.LapsedNodes, store.Name):
		return lapsed // The node has collected the copy, which must not bring it back.
	case model == nil:
		return api.Downloading
	case ttl == nil || model.State != api.Ready || model.Referenced || model.LastUsedTime.IsZero():
		return model.State
	}
	expiry := model.LastUsedTime.Add(time.Hour).Add(ttl.Duration) // Nodes round down to the hour.
	if !time.Now().Before(expiry) {
		return lapsed
	}
	next.set(expiry)
	return model.State
}
