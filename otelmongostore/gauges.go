package otelmongostore

import "go.opentelemetry.io/otel/metric"

// gauge describes a metric whose value is a part of T.
type gauge[T any] struct {
	name, unit, description string
	value                   func(T) float64
}

// gaugeSet holds the instruments of gauges, in the same order.
type gaugeSet[T any] struct {
	gauges      []gauge[T]
	instruments []metric.Float64Observable
}

func createGauges[T any](meter metric.Meter, gauges []gauge[T]) (gaugeSet[T], error) {
	set := gaugeSet[T]{gauges: gauges}
	for _, g := range gauges {
		instrument, err := meter.Float64ObservableGauge(g.name, metric.WithUnit(g.unit), metric.WithDescription(g.description))
		if err != nil {
			return set, err
		}
		set.instruments = append(set.instruments, instrument)
	}
	return set, nil
}

func (s gaugeSet[T]) observables() (all []metric.Observable) {
	for _, instrument := range s.instruments {
		all = append(all, instrument)
	}
	return all
}

func (s gaugeSet[T]) observe(o metric.Observer, current T, attributes metric.ObserveOption) {
	for i, g := range s.gauges {
		o.ObserveFloat64(s.instruments[i], g.value(current), attributes)
	}
}
