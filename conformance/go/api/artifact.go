package api

import metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

// These are the conditions of a ModelArtifact.
const (
	ConditionResolved = "Resolved"
	ConditionDegraded = "Degraded"
)

// ModelArtifact names a set of weights.
//
// +kubebuilder:object:root=true
type ModelArtifact struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata,omitzero"`

	Spec   ModelArtifactSpec   `json:"spec"`
	Status ModelArtifactStatus `json:"status,omitzero"`
}

// +kubebuilder:object:root=true
type ModelArtifactList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitzero"`

	Items []ModelArtifact `json:"items"`
}

type ModelArtifactSpec struct {
	Source         Source   `json:"source"`
	AllowPatterns  []string `json:"allowPatterns,omitempty"`
	IgnorePatterns []string `json:"ignorePatterns,omitempty"`
	ExpectedDigest string   `json:"expectedDigest,omitempty"`
}

// Source says where the weights are. Exactly one member is set.
type Source struct {
	HuggingFace *HubSource   `json:"huggingFace,omitempty"`
	ModelScope  *HubSource   `json:"modelScope,omitempty"`
	Claim       *ClaimSource `json:"persistentVolumeClaim,omitempty"`
	Image       *ImageSource `json:"image,omitempty"`
}

type HubSource struct {
	Repository string     `json:"repository"`
	Revision   string     `json:"revision,omitempty"`
	SecretRef  *Reference `json:"secretRef,omitempty"`
}

type ClaimSource struct {
	ClaimName string `json:"claimName"`
	Path      string `json:"path,omitempty"`
}

type ImageSource struct {
	Reference string `json:"reference"`
}

type ModelArtifactStatus struct {
	Resolved   Resolution         `json:"resolved,omitzero"`
	Nodes      *NodeCounts        `json:"nodes,omitempty"`
	Conditions []metav1.Condition `json:"conditions,omitempty"`
}

// Resolution is what the source stood for when it was first read.
type Resolution struct {
	Revision          string      `json:"revision,omitempty"`
	ManifestDigest    string      `json:"manifestDigest,omitempty"`
	DigestSource      string      `json:"digestSource,omitempty"`
	FileCount         int         `json:"fileCount,omitempty"`
	SizeBytes         int64       `json:"sizeBytes,omitempty"`
	ResolvedTime      metav1.Time `json:"resolvedTime,omitzero"`
	LastValidatedTime metav1.Time `json:"lastValidatedTime,omitzero"`
}

// NodeCounts says how many nodes list the digest in each state.
type NodeCounts struct {
	Ready              int  `json:"ready"`
	Downloading        int  `json:"downloading"`
	Failed             int  `json:"failed"`
	DownloadingPercent *int `json:"downloadingPercent,omitempty"`
}
