package api

import metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

// NodeModelStore holds one node's configuration and the state of its cache.
//
// +kubebuilder:object:root=true
type NodeModelStore struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata,omitzero"`

	Spec   NodeModelStoreSpec   `json:"spec"`
	Status NodeModelStoreStatus `json:"status,omitzero"`
}

// +kubebuilder:object:root=true
type NodeModelStoreList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitzero"`

	Items []NodeModelStore `json:"items"`
}

// Model returns the entry for a digest, or nil if the node lists none.
func (s *NodeModelStore) Model(digest string) *Model {
	for i := range s.Status.Models {
		if s.Status.Models[i].Digest == digest {
			return &s.Status.Models[i]
		}
	}
	return nil
}

type NodeModelStoreSpec struct {
	Watermarks Watermarks `json:"watermarks"`
	Download   Download   `json:"download"`
	Hub        HubAccess  `json:"hub"`
	Kubelet    Thresholds `json:"kubelet,omitzero"`
	Store      string     `json:"store,omitempty"`
	Pinned     []string   `json:"pinned,omitempty"`
}

type Watermarks struct {
	HighPercent int `json:"highPercent"`
	LowPercent  int `json:"lowPercent"`
}

type Download struct {
	Concurrency    int   `json:"concurrency"`
	BytesPerSecond int64 `json:"bytesPerSecond"`
}

type HubAccess struct {
	HuggingFaceEndpoint string `json:"huggingFaceEndpoint"`
	HTTPSProxy          string `json:"httpsProxy,omitempty"`
	NoProxy             string `json:"noProxy,omitempty"`
	CABundleConfigMap   string `json:"caBundleConfigMap,omitempty"`
}

// Thresholds are the levels of disk usage at which kubelet begins to free space.
type Thresholds struct {
	NodefsAvailable             string `json:"nodefsAvailable,omitempty"`
	ImagefsAvailable            string `json:"imagefsAvailable,omitempty"`
	ImageGCHighThresholdPercent *int   `json:"imageGCHighThresholdPercent,omitempty"`
}

type NodeModelStoreStatus struct {
	ObservedGeneration int64              `json:"observedGeneration,omitempty"`
	Capacity           Capacity           `json:"capacity,omitzero"`
	Models             []Model            `json:"models,omitempty"`
	Conditions         []metav1.Condition `json:"conditions,omitempty"`
}

type Capacity struct {
	TotalBytes  int64 `json:"totalBytes"`
	StoredBytes int64 `json:"storedBytes"`
	UsedPercent int   `json:"usedPercent"`
}

// State says how far a node has come with a digest.
type State string

const (
	Downloading State = "Downloading"
	Ready       State = "Ready"
	Failed      State = "Failed"
)

// Model is one digest on one node.
type Model struct {
	Digest          string      `json:"digest"`
	State           State       `json:"state"`
	SizeBytes       int64       `json:"sizeBytes,omitempty"`
	DownloadedBytes int64       `json:"downloadedBytes,omitempty"`
	Referenced      bool        `json:"referenced,omitempty"`
	LastUsedTime    metav1.Time `json:"lastUsedTime,omitzero"`
	Reason          string      `json:"reason,omitempty"`
	Message         string      `json:"message,omitempty"`
	RetryTime       metav1.Time `json:"retryTime,omitzero"`
}
