package document

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// Labels holds the labels of an execution. The document stores them as an array of strings such as
// "assignee=bob", so that one multikey index serves every label. A Labels value is the JSON text of that
// array. Unlike a map, a string can be compared and printed as part of a struct. The empty string means no
// labels, and no array is stored.
type Labels string

// UnknownLabels stands for labels that have not been read. A commit with this value leaves the stored labels
// unchanged.
const UnknownLabels Labels = "unknown"

// LabelsOf converts a map to Labels.
func LabelsOf(labels map[string]string) Labels { return labelsFromPairs(EncodeLabels(labels)) }

// EncodeLabels returns sorted "key=value" strings, so that equal labels produce equal arrays. Keys have "="
// escaped, so the first "=" in a string always ends the key.
func EncodeLabels(labels map[string]string) []string {
	pairs := make([]string, 0, len(labels))
	for key, value := range labels {
		pairs = append(pairs, labelEscaper.Replace(key)+"="+value)
	}
	slices.Sort(pairs)
	return pairs
}

var (
	labelEscaper   = strings.NewReplacer("%", "%25", "=", "%3D")
	labelUnescaper = strings.NewReplacer("%25", "%", "%3D", "=")
)

func labelsFromPairs(pairs []string) Labels {
	if len(pairs) == 0 {
		return ""
	}
	array, _ := json.Marshal(pairs) // marshaling strings cannot fail
	return Labels(array)
}

func (l Labels) keyValuePairs() (pairs []string) {
	if l != "" {
		_ = json.Unmarshal([]byte(l), &pairs) // labelsFromPairs produced valid JSON
	}
	return pairs
}

// ByKey returns the labels as a map, or nil if there are none.
func (l Labels) ByKey() map[string]string {
	if l == "" {
		return nil
	}
	labels := map[string]string{}
	for _, text := range l.keyValuePairs() {
		key, value, _ := strings.Cut(text, "=")
		labels[labelUnescaper.Replace(key)] = value
	}
	return labels
}

// Labels decodes the document's labels array.
func (r *Reader) Labels() Labels {
	var pairs []string
	for i, v := range r.Values("labels") {
		text, ok := v.StringValueOK()
		if !ok {
			r.SetDamage(fmt.Sprintf("labels.%d", i), "is "+v.Type.String()+", not a string")
		}
		pairs = append(pairs, text)
	}
	return labelsFromPairs(pairs)
}

// labelsOrUnknown returns UnknownLabels if the labels are damaged. Load does not fail on such damage, because
// the next commit rewrites the labels.
func (r *Reader) labelsOrUnknown() Labels {
	scratch := *r
	scratch.Damage = nil
	labels := scratch.Labels()
	if scratch.Damage != nil {
		return UnknownLabels
	}
	return labels
}

// changesLabels reports whether the commit's labels may differ from the stored labels.
func (c *Commit) changesLabels() bool { return c.Labels != UnknownLabels && c.Labels != c.Base.Labels }

// appendLabels appends the labels array if it has changed and is not empty.
func (c *Commit) appendLabels(dst []byte) []byte {
	if !c.changesLabels() || c.Labels == "" {
		return dst
	}
	return rawbson.AppendArray(dst, "labels", func(dst []byte) []byte {
		for i, text := range c.Labels.keyValuePairs() {
			dst = bsoncore.AppendStringElement(dst, rawbson.ArrayKey(i), text)
		}
		return dst
	})
}

func (c *Commit) appendUnsetLabels(dst []byte) []byte {
	if !c.changesLabels() || c.Labels != "" {
		return dst
	}
	return bsoncore.AppendStringElement(dst, "labels", "")
}

func (c *Commit) labelsAfterCommit() Labels {
	if c.Labels == UnknownLabels {
		return c.Base.Labels
	}
	return c.Labels
}
