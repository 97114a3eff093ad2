package store_test

import (
	"fmt"
	"maps"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
)

// These tests belong to the topic Labels: ticket is the older release's type.

// regionalTicket is the newer release's type, with two more fields and labels.
type regionalTicket struct {
	ticket
	Region string `json:"region"`
	Level  int    `json:"level"`
}

func (k *regionalTicket) ExecutionLabels() map[string]string {
	all := labels{"area": k.Region, "level": fmt.Sprintf("L%d", k.Level)}
	maps.Copy(all, k.Has)
	return all
}

func (b *bundle) commitRegional(t *testing.T, id string, has labels) {
	t.Helper()
	b.commit(t, &regionalTicket{*newTicket(id, has), "eu", 2}, mongostore.Changes{})
}

var newerLabelTests = tests{
	"OfUnknownMembersSurviveAnOlderType": func(t *testing.T, b *bundle) {
		b.commitRegional(t, "o-1", labels{"assignee": "bob", "origin": "eu"})
		old := b.loadTicket(t, "o-1")
		for _, has := range []labels{{"assignee": "eve", "origin": "eu"}, {"assignee": "eve"}, {"team": "a"}} {
			old.Has = has
			b.commit(t, old, mongostore.Changes{})
			want := labels{"area": "eu", "level": "L2"}
			maps.Copy(want, has)
			require.Equal(t, want, b.labelsOf(t, "o-1"))
		}
		elsewhere := newTicket("o-1", labels{"area": "us"})
		elsewhere.Version = old.Version
		b.commit(t, elsewhere, mongostore.Changes{})
		require.Equal(t, labels{"area": "us", "level": "L2"}, b.labelsOf(t, "o-1"))
	},

	"NotDerivedFromUnknownMembersAreRemoved": func(t *testing.T, b *bundle) {
		b.commitRegional(t, "o-1", labels{"a": "1"})
		b.set(t, "o-1", d("labels", []string{"a=1", "area=eu", "retired=x"}))
		b.commit(t, b.loadTicket(t, "o-1"), mongostore.Changes{})
		require.Equal(t, labels{"a": "1", "area": "eu"}, b.labelsOf(t, "o-1"))
	},

	"OfUnknownMembersAreRemovedByAnEmptyMap": func(t *testing.T, b *bundle) {
		b.commitRegional(t, "o-1", labels{"a": "1"})
		old := b.loadTicket(t, "o-1")
		old.Has = nil
		b.commit(t, old, mongostore.Changes{})
		require.Nil(t, b.labelsOf(t, "o-1"))
	},

	"OfUnknownMembersAreRemovedByReplaceSnapshot": func(t *testing.T, b *bundle) {
		b.commitRegional(t, "o-1", labels{"a": "1"})
		b.commit(t, b.loadTicket(t, "o-1"), mongostore.Changes{ReplaceSnapshot: true})
		require.Equal(t, labels{"a": "1"}, b.labelsOf(t, "o-1"))
	},

	"AreExactIfTheMethodPanicsOnADecodedValue": func(t *testing.T, b *bundle) {
		b.commitRegional(t, "o-1", labels{"a": "1"})
		b.commit(t, &embeddedLabeled{b.load(t, "o-1").Header, &Tags{labels{"b": "2"}}}, mongostore.Changes{})
		require.Equal(t, labels{"b": "2"}, b.labelsOf(t, "o-1"))
	},

	"OfUnknownMembersNeverExceedTheLimit": func(t *testing.T, b *bundle) {
		b.commitRegional(t, "o-1", labels{"a": "1"})
		old := b.loadTicket(t, "o-1")
		for i := range 62 {
			old.Has[fmt.Sprint("k", i)] = ""
		}
		b.commit(t, old, mongostore.Changes{})
		want := maps.Clone(old.Has)
		want["area"] = "eu"
		require.Equal(t, want, b.labelsOf(t, "o-1"))
	},
}
