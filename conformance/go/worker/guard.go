package main

import (
	"context"
	"net/http"

	corev1 "k8s.io/api/core/v1"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/webhook/admission"
)

// statusGuard decides who may write a status. RBAC cannot say that a plugin writes only the status
// of its own node.
type statusGuard struct {
	live          client.Reader
	worker        string // It is the worker's username.
	namespace     string
	pluginAccount string
}

func (g *statusGuard) setup(mgr ctrl.Manager) {
	server := mgr.GetWebhookServer()
	server.Register("/guard-artifact-status", &admission.Webhook{Handler: admission.HandlerFunc(g.artifact)})
	server.Register("/guard-node-status", &admission.Webhook{Handler: admission.HandlerFunc(g.node)})
}

func (g *statusGuard) artifact(_ context.Context, req admission.Request) admission.Response {
	if req.UserInfo.Username != g.worker {
		return admission.Denied("only the worker writes a ModelArtifact's status")
	}
	return admission.Allowed("")
}

func (g *statusGuard) node(ctx context.Context, req admission.Request) admission.Response {
	if req.UserInfo.Username != "system:serviceaccount:"+g.namespace+":"+g.pluginAccount {
		return admission.Denied("only the model-manager plugin writes a NodeModelStore's status")
	}
	podName, podUID, node := extra(req, "pod-name"), extra(req, "pod-uid"), extra(req, "node-name")
	if podName == "" || podUID == "" {
		return admission.Denied("the plugin's token must be bound to its Pod")
	}
	if node == "" { // Tokens name their node only since Kubernetes 1.30.
		var pod corev1.Pod
		if _, err := find(ctx, g.live, g.namespace, podName, &pod); err != nil {
			return admission.Errored(http.StatusInternalServerError, err)
		}
		if string(pod.UID) == podUID {
			node = pod.Spec.NodeName
		}
	}
	if node != req.Name {
		return admission.Denied("the plugin writes only the status of the node its Pod runs on")
	}
	return admission.Allowed("")
}

// extra returns something that the API server has learned from the requester's token.
func extra(req admission.Request, key string) string {
	if values := req.UserInfo.Extra["authentication.kubernetes.io/"+key]; len(values) > 0 {
		return values[0]
	}
	return ""
}
