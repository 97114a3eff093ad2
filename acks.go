package mongostore

import (
	"cmp"
	"fmt"

	"github.com/execstore/mongostore/internal/document"
)

func addAcks(c *document.Contents, acks []Entry) error {
	for i, entry := range acks {
		key, err := keyOf(entry)
		switch {
		case err != nil:
		case key.execution != c.ID:
			err = invalid("", fmt.Sprintf("belongs to execution %q, not to %q", key.execution, c.ID))
		case key.token != "" && c.Acks.Token != "" && key.token != c.Acks.Token:
			err = invalid(".Token", "differs from that of another entry")
		}
		if err != nil {
			return atIndex("Changes.Acks", i, err)
		}
		c.Acks.Token = cmp.Or(key.token, c.Acks.Token)
		c.Acks.Keys = append(c.Acks.Keys, key.Key)
		if key.Kind == document.Timers {
			ackTimer(c, key)
		} else {
			c.Acks.Seqs[key.Kind] = append(c.Acks.Seqs[key.Kind], key.Seq)
		}
	}
	return nil
}

// ackTimer acks a fired timer unless this commit arms or cancels its path itself.
func ackTimer(c *document.Contents, key entryKey) {
	acked := document.AckedTimer{Field: key.Names[0], At: key.At, Carried: key.Carried, Leased: key.Leased}
	if len(key.Names) > 1 {
		acked.Other = key.Names[1]
	}
	for _, op := range c.Timers {
		if op.Field == acked.Field {
			return
		}
	}
	for i, have := range c.Acks.Timers {
		if have.Field == acked.Field && have.At == acked.At {
			c.Acks.Timers[i].Carried, c.Acks.Timers[i].Leased = have.Carried || acked.Carried, have.Leased || acked.Leased
			return
		}
		c.Acks.Ambiguous = c.Acks.Ambiguous || have.Field == acked.Field
	}
	c.Acks.Timers = append(c.Acks.Timers, acked)
}
