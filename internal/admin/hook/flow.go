package hook

import (
	"context"

	"github.com/execstore/mongostore/internal/mongox"
)

// FlowSupport is the part of a mongostore.Store that only package flow uses. The methods are documented on
// their implementations, in queues.go of package mongostore.
type FlowSupport[Store, Config any] interface {
	Queue(name string) (*Store, error)
	Origin() (*Store, string)
	Config() Config
	HasCustomClock() bool
	Checkpoints() *mongox.DurableCollection
	WithOpTimeout(ctx context.Context) (context.Context, context.CancelFunc)
	Encode(id, field string, v any) (data []byte, isJSON bool, err error)
	Decode(data []byte, isJSON bool, v any) error
	Carry(ctx context.Context, id string) map[string]string
	ValidateLabels(field string, labels map[string]string) error
	WrapSetupError(err error) error
}

// QueuePrefix returns the part of the collection names of a queue that follows Config.Prefix.
func QueuePrefix(queue string) string {
	if queue == "" {
		return "flow_"
	}
	return "flow_" + queue + "_"
}
