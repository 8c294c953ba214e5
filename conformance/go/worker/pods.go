package main

import (
	"context"
	"crypto/sha256"
	"fmt"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/sets"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"

	"example.com/go-delivery/api"
)

const nobody int64 = 65534

// syncPods gives a warm-up Pod to every target that lacks the weights. A node whose download has
// failed keeps its Pod, because kubelet's next attempt to mount is what starts another download.
func (r *prefetchReconciler) syncPods(ctx context.Context, intent *intent, states map[string]api.State) error {
	var pods corev1.PodList
	if err := r.List(ctx, &pods, client.InNamespace(intent.prefetch.Namespace)); err != nil {
		return err
	}
	existing := sets.New[string]()
	for _, pod := range pods.Items {
		if !metav1.IsControlledBy(&pod, intent.prefetch) {
			continue
		}
		existing.Insert(pod.Name)
		_, onTarget := states[pod.Spec.NodeName]
		current := onTarget && pod.Name == podName(intent, pod.Spec.NodeName)
		ended := pod.Status.Phase == corev1.PodSucceeded || pod.Status.Phase == corev1.PodFailed
		if (ended || !current) && pod.DeletionTimestamp.IsZero() {
			if err := r.Delete(ctx, &pod, client.Preconditions{UID: &pod.UID}); client.IgnoreNotFound(err) != nil {
				return err
			}
		}
	}

	s, err := r.settings.load(ctx)
	if err != nil {
		return err
	}
	for node, state := range states {
		if intent.digest() == "" || state == api.Ready || state == lapsed || existing.Has(podName(intent, node)) {
			continue
		}
		pod := warmUpPod(intent, node, s[settingImage])
		if err := ctrl.SetControllerReference(intent.prefetch, pod, r.Scheme()); err != nil {
			return err
		}
		if err := r.Create(ctx, pod); client.IgnoreAlreadyExists(err) != nil {
			return err
		}
	}
	return nil
}

// podName is always the same for the same work, so that a stale cache cannot cause a second Pod.
func podName(intent *intent, node string) string {
	sum := sha256.Sum256(fmt.Appendln(nil, intent.prefetch.UID, intent.artifact.UID, node))
	return fmt.Sprintf("warm-up-%x", sum[:8])
}

// warmUpPod mounts the weights as any consumer would, reads them back and ends.
func warmUpPod(intent *intent, node, image string) *corev1.Pod {
	artifact := &intent.artifact
	volume := &corev1.CSIVolumeSource{
		Driver:   api.DriverName,
		ReadOnly: new(true),
		VolumeAttributes: map[string]string{
			api.AttributeArtifact: artifact.Name,
			api.AttributeUID:      string(artifact.UID),
			api.AttributeDigest:   intent.digest(),
		},
	}
	if source := artifact.Spec.Source.HuggingFace; source != nil && source.SecretRef != nil {
		volume.NodePublishSecretRef = &corev1.LocalObjectReference{Name: source.SecretRef.Name}
	}
	return &corev1.Pod{
		Namespace: artifact.Namespace, Name: podName(intent, node),
		Spec: corev1.PodSpec{
			NodeName:      node,
			Tolerations:   []corev1.Toleration{{Operator: corev1.TolerationOpExists}},
			RestartPolicy: corev1.RestartPolicyOnFailure,
			Volumes:       []corev1.Volume{{Name: "model", CSI: volume}},
			Containers: []corev1.Container{{
				Name:         "warm-up",
				Image:        image,
				Command:      []string{"sh", "-c", "find /model -type f -exec sha256sum {} +"},
				VolumeMounts: []corev1.VolumeMount{{Name: "model", MountPath: "/model", ReadOnly: true}},
				SecurityContext: &corev1.SecurityContext{
					AllowPrivilegeEscalation: new(false),
					Capabilities:             &corev1.Capabilities{Drop: []corev1.Capability{"ALL"}},
					RunAsNonRoot:             new(true),
					RunAsUser:                new(nobody),
					SeccompProfile:           &corev1.SeccompProfile{Type: corev1.SeccompProfileTypeRuntimeDefault},
				},
			}},
		},
	}
}
