package main

import (
	"time"

	"github.com/execstore/mongostore"
)

// Parcel is a child execution that packs one region's part of an order.
type Parcel struct {
	mongostore.Header
	Region string        `json:"region"`
	Takes  time.Duration `json:"takes"`
	Starts int           `json:"starts"` // above 1 only if the child was wrongly created twice
}

const (
	nodePacking  = "Parcel.Packing"
	packingTimer = "Parcel.Packing.Time"
)

var parcelTransitions = transitions[*Parcel]{
	"":          {"start": (*Parcel).onStart},
	nodePacking: {timeoutEvent(packingTimer): (*Parcel).onPacked},
}

func parcelID(order, region string) string { return "parcel:" + order + ":" + region }

// Handle implements Machine.
func (p *Parcel) Handle(s *Step) bool { return parcelTransitions.apply(p, s) }

func (p *Parcel) onStart(s *Step) {
	p.Region = s.Event.Region
	p.Takes = s.Event.Takes
	p.Starts++
	s.GoTo(nodePacking)
	s.SetTimer(packingTimer, p.Takes)
}

func (p *Parcel) onPacked(s *Step) {
	s.Send(p.ParentID, Event{Name: "packed", Order: p.ParentID, Region: p.Region})
	s.Finish(statusDone, "packed")
}
